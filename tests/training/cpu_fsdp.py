"""Let the FSDP2 of PyTorch 2.6 train on CPUs, as that of later versions does."""

import torch


def complete_cpu_backend():
    """Supply what FSDP2 expects of CUDA and NCCL."""
    if hasattr(torch.cpu.Stream, "record_event"):
        return
    from torch.distributed.fsdp._fully_shard import _fsdp_collectives

    def divisors(shards, replicas, _dtype):
        """Make FSDP2 sum the gradients and divide afterwards, since gloo cannot average."""
        return 1, shards.size() * (1 if replicas is None else replicas.size())

    def copy_gathered(gathered, sizes, dim, out):
        """Hide the copy from autograd, which would take it for a change of the weights."""
        torch.split_with_sizes_copy(gathered, sizes, dim=dim, out=[part.data for part in out])

    torch.ops.fsdp.split_with_sizes_copy = copy_gathered
    _fsdp_collectives._get_gradient_divide_factors = divisors
    torch.cpu.Stream.record_event = lambda _stream: torch.cpu.Event()
    torch.cpu.Stream.wait_event = lambda _stream, _event: None
    torch.cuda.current_stream = torch.cpu.current_stream
