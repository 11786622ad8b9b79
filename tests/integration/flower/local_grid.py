"""Run a Flower app in one process.

Flower's own simulator needs Ray, which starts slowly and contacts outside addresses.
"""

import traceback

from flwr.app import Context, Error, Message, RecordDict
from flwr.common.constant import SUPERLINK_NODE_ID, ErrorCode
from flwr.supercore.inflatable.inflatable_object import get_all_nested_objects
from flwr.supercore.inflatable.inflatable_utils import inflate_object_from_contents
from flwr.supercore.task_identity import TaskIdentity

RUN_ID = 1
FIRST_NODE_ID = 2**63
"""Real IDs are random unsigned 64-bit numbers, so half of them do not fit a signed integer."""


def run_locally(server_app, client_app, nodes):
    # Flower's runtime sets these, and every new message reads them.
    TaskIdentity.run_id = RUN_ID
    TaskIdentity.task_id = 1
    TaskIdentity.node_id = SUPERLINK_NODE_ID
    server_app(LocalGrid(client_app, nodes), _context(SUPERLINK_NODE_ID, {}))


class LocalGrid:
    """The methods of Flower's ``Grid`` that strategies call. Nodes reply one after another."""

    def __init__(self, client_app, nodes):
        self._client_app = client_app
        self._contexts = {}
        self._replies = {}
        for partition in range(nodes):
            node_id = FIRST_NODE_ID + partition
            self._contexts[node_id] = _context(node_id, {"partition-id": partition})

    def get_node_ids(self):
        return list(self._contexts)

    def push_messages(self, messages):
        message_ids = []
        for message in messages:
            received = _transmit(message)
            message_id = message.object_id
            for copy in (message, received):  # as Flower's grids do, since there is no setter
                vars(copy.metadata)["_message_id"] = message_id
            self._replies[message_id] = _transmit(self._reply_to(received))
            message_ids.append(message_id)
        return message_ids

    def pull_messages(self, message_ids):
        return [self._replies.pop(message_id) for message_id in message_ids]

    def send_and_receive(self, messages, *, timeout=None):
        return self.pull_messages(self.push_messages(messages))

    def _reply_to(self, message):
        context = self._contexts[message.metadata.dst_node_id]
        try:
            return self._client_app(message, context)
        except Exception as error:  # noqa: BLE001 - a SuperNode also replies with any error
            traceback.print_exc()
            failure = Error(ErrorCode.CLIENT_APP_RAISED_EXCEPTION, str(error))
            return Message(failure, reply_to=message)


def _context(node_id, node_config):
    return Context(RUN_ID, node_id, node_config, state=RecordDict(), run_config={})


def _transmit(message):
    """Copy a message through the bytes that a deployment sends, so the apps share no record."""
    objects = get_all_nested_objects(message)
    contents = {object_id: part.deflate() for object_id, part in objects.items()}
    return inflate_object_from_contents(message.object_id, contents)
