"""A data directory works on a file system without locks or shared memory, as on many clusters."""

import errno
import shutil
import subprocess
import sys
from contextlib import closing

import pytest

from tests.support.processes import environment
from tests.support.runs import open_store

# Makes flock() and the locks of fcntl() fail, also inside SQLite.
NO_LOCKS = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
int flock(int fd, int operation) { errno = FAILURE; return -1; }
#define WRAP(name) int name(int fd, int command, ...) { \\
    va_list rest; va_start(rest, command); void *argument = va_arg(rest, void *); va_end(rest); \\
    if (command >= F_GETLK && command <= F_SETLKW) { errno = FAILURE; return -1; } \\
    return ((int (*)(int, int, ...))dlsym(RTLD_NEXT, #name))(fd, command, argument); }
WRAP(fcntl)
WRAP(fcntl64)
"""
COUNT_STARTS = """
import os, sys
from pathlib import Path
from p2pnode.storage.store import Store

store = Store(Path(sys.argv[1]))
store.put_note("starts", (store.note("starts") or "") + "|")
print(store.note("starts"), store.warnings, flush=True)
os._exit(0)  # As if killed, so the next start must read the log.
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or not shutil.which("cc"), reason="needs cc, on Linux")
@pytest.mark.parametrize("failure", [errno.ENOSYS, errno.ENOLCK])
def test_keeps_its_state_without_locks(tmp_path, failure):
    library = tmp_path / "no_locks.so"
    compiler = ["cc", "-shared", "-fPIC", f"-DFAILURE={failure}", "-x", "c", "-", "-o", library]
    subprocess.run(compiler, input=NO_LOCKS, text=True, check=True)
    for expected in ("| []\n", "|| []\n"):
        done = subprocess.run(
            [sys.executable, "-c", COUNT_STARTS, tmp_path / "node"],
            env=environment(LD_PRELOAD=str(library)),
            capture_output=True,
            text=True,
        )
        assert done.stdout == expected, done.stderr


def test_needs_no_shared_memory(tmp_path):
    with closing(open_store(tmp_path / "node")) as store:
        store.put_note("note", "text")
        assert list(tmp_path.rglob("state.db-wal"))
        assert not list(tmp_path.rglob("*-shm"))
