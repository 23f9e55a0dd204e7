"""The real training process, with an emulated GPU that has no float64.

`tests.support.gpu.daemon_settings` makes a daemon start it.
"""

from p2pnode.ipc.messages import Start
from p2pnode.ipc.service import Answer, Connection, serve
from p2pnode.tasks.runner.process import start_session


def _start_session(start: Start, connection: Connection) -> Answer:
    from tests.support import emulated_cuda  # It imports torch, so it must follow the connection.

    emulated_cuda.install(has_float64=False)
    return start_session(start, connection)


if __name__ == "__main__":
    serve(_start_session)
