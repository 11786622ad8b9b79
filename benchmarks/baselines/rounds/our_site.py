"""One GradsSharding site, as in the guide to joining a series.

python our_site.py SITE ENDPOINT BUCKET POINTER
"""

import sys

from workload import Workload

from gradsharding.client import Federation, Store, load


def main(site: int, endpoint: str, bucket: str, pointer: str) -> None:
    """Take part in every round."""
    workload, file = Workload(), f"model-{site}.safetensors"
    store = Store.from_environment(endpoint, bucket)
    federation = Federation(store, pointer, client=f"site-{site}", state_dir="state")
    while not (now := federation.wait()).has_ended:
        workload.record(site, now.round, "seen")
        federation.download(file)
        federation.upload(workload.train(site, now.round, load(file)), num_examples=1)
        workload.record(site, now.round, "uploaded")


if __name__ == "__main__":
    main(int(sys.argv[1]), *sys.argv[2:])
