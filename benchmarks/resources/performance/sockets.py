"""Moves bytes over a plain asyncio connection, TCP or TLS 1.3, for comparison.

Sender and receiver are separate processes. The receiver requests the data with one byte, and reads
it through a `BufferedProtocol`, asyncio's fastest interface. Buffers are allocated before the clock
starts and verified after it stops.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import os
import ssl
import sys
import tempfile
import time
from hashlib import sha256

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from benchmarks.resources.performance.children import (
    MOVE_S_MAX,
    BenchError,
    Document,
    serve,
    within,
)

PIECE_BYTES = 1 << 20  # size of a write, and maximum size of a read


def tls_contexts() -> tuple[ssl.SSLContext, ssl.SSLContext]:
    """Return a server context, with a certificate valid for an hour, and a client context."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name.from_rfc4514_string("CN=python -m benchmarks performance")
    now = datetime.datetime.now(datetime.UTC)
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now, now + datetime.timedelta(hours=1)
    )
    public = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    secret = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server.minimum_version = ssl.TLSVersion.TLSv1_3
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write(secret + public)
        server.load_cert_chain(file.name)
    # the server is ours, and only speed is measured
    client.check_hostname = False
    client.verify_mode = ssl.CERT_NONE
    return server, client


class Reader(asyncio.BufferedProtocol):
    """Receives bytes directly into `buffer`."""

    transport: asyncio.Transport

    def __init__(self, buffer: bytearray) -> None:
        self._buffer = memoryview(buffer)
        self._filled = 0
        self._done = asyncio.Event()

    async def receive(self, digest: str) -> Document:
        """Request the bytes, and measure their transfer.

        Raises BenchError unless exactly the sender's bytes arrive.
        """
        self._filled = 0
        self._done.clear()
        began = time.perf_counter()
        cpu = time.process_time()
        self.transport.write(b"?")
        async with within(MOVE_S_MAX, "the bytes didn't arrive"):
            await self._done.wait()
        measured = {"seconds": time.perf_counter() - began, "cpu": time.process_time() - cpu}
        if self._filled != len(self._buffer):
            raise BenchError(f"{self._filled} bytes came where {len(self._buffer)} were sent")
        if sha256(self._buffer).hexdigest() != digest:
            raise BenchError("what came isn't what was sent: the digests differ")
        return measured

    def get_buffer(self, sizehint: int) -> memoryview:
        # An empty one would end the connection.
        return self._buffer[self._filled :][:PIECE_BYTES] or memoryview(bytearray(1))

    def buffer_updated(self, nbytes: int) -> None:
        self._filled += nbytes
        if self._filled >= len(self._buffer):
            self._done.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self._done.set()  # `receive` reports the missing bytes


async def main(size: int, tls: bool) -> None:
    """Listen on a free port of 127.0.0.1.

    Send `size` random bytes per request, or connect to another process and receive its bytes.
    """
    data = bytearray(os.urandom(size))
    reader = Reader(data)
    as_server, as_client = tls_contexts() if tls else (None, None)

    async def answer(requests: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while await requests.read(1):
                for start in range(0, size, PIECE_BYTES):
                    writer.write(memoryview(data)[start : start + PIECE_BYTES])
                    await writer.drain()

    async def join(port: int) -> None:
        reader.transport, _ = await asyncio.get_running_loop().create_connection(
            lambda: reader, "127.0.0.1", port, ssl=as_client
        )

    async def make(damage: bool) -> str:
        """Return the digest of the bytes; if `damage`, flip a bit afterwards."""
        digest = sha256(data).hexdigest()
        if damage:
            data[size // 2] ^= 1
        return digest

    server = await asyncio.start_server(answer, "127.0.0.1", 0, ssl=as_server)
    await serve(server.sockets[0].getsockname()[1], join, make, reader.receive)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2] == "tls"))
