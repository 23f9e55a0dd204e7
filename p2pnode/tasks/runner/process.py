"""Entry point of the training process. Only `supervisor.py` starts it."""

from p2pnode.ipc.messages import Start
from p2pnode.ipc.service import Answer, Connection, serve


def start_session(start: Start, connection: Connection) -> Answer:
    """Load the task, and return the function that answers the node's requests."""
    # Importing torch takes seconds. By now, the connection notices if the node ends meanwhile.
    from p2pnode.tasks.runner.eager_optimizers import defer_compiler_import
    from p2pnode.tasks.runner.session import TaskSession

    defer_compiler_import()
    session = TaskSession(
        start.settings,
        start.blobs,
        last=start.last,
        interrupt=connection.interrupt,
        heartbeat=connection.heartbeat,
    )
    return session.answer


if __name__ == "__main__":
    serve(start_session)
