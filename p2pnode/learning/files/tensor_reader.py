"""Read tensors from a file without mapping it: mapped pages count as the process's memory."""

import errno
import os
import weakref

import torch
from torch import Tensor

from p2pnode.protocols.encoding.streamed import StreamedTensor
from p2pnode.protocols.encoding.tensors import raw_bytes


class TensorReader:
    """Owns the file descriptor `fd`, and closes it once none of its tensors is in use."""

    def __init__(self, fd: int) -> None:
        self.fd = fd
        weakref.finalize(self, os.close, fd).atexit = False  # A loop still saves at exit.

    def tensor(self, offset: int, shape: tuple[int, ...], dtype: torch.dtype) -> StreamedTensor:
        """Return the tensor that begins `offset` bytes into the file. Reading may raise OSError."""

        def read(first: int, last: int) -> Tensor:
            values = torch.empty(last - first, dtype=dtype, device="cpu")
            self._fill(raw_bytes(values), offset + first * dtype.itemsize)
            return values

        return StreamedTensor(shape, dtype, read)

    def _fill(self, buffer: memoryview, offset: int) -> None:
        filled = 0
        while filled < len(buffer):
            count = os.preadv(self.fd, [buffer[filled:]], offset + filled)
            if not count:
                raise OSError(errno.EIO, "the file ends within a tensor")
            filled += count
