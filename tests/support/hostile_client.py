"""A hostile client on raw sockets that stops at any chosen phase of the handshake.

Run it as a separate process, so that it has its own CPU:

`python -m tests.support.hostile_client PHASE[,PHASE…] PORT COUNT SOURCES` opens COUNT connections
to 127.0.0.1:PORT for each PHASE, advances them to that phase and holds them. SOURCES is the number
of source addresses in 127.0.0.0/8, 4 per /24. It prints a JSON line when all are open, and another
when the other side has closed them all or stdin ends.
"""

import json
import os
import select
import socket
import struct
import sys
import time
from collections.abc import Callable
from contextlib import suppress

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from noise.connection import Keypair, NoiseConnection

from p2pnode._bundled.libp2p.crypto.ed25519 import create_new_key_pair
from p2pnode._bundled.libp2p.crypto.keys import KeyPair
from p2pnode._bundled.libp2p.crypto.x25519 import X25519PublicKey
from p2pnode._bundled.libp2p.security.noise.messages import (
    NoiseHandshakePayload,
    make_handshake_payload_sig,
)
from p2pnode.network.libp2p.links.handshake import INSTANCE_BYTES, LinkHello, link_protocols
from tests.support.waiting import COME_S

DATA = 0
WINDOW = 1
PING = 2
SYN = 1
ACK = 2
FIN = 4
RST = 8
CONTROL, BULK = link_protocols("")


def line(text: str) -> bytes:
    """A line of a multistream negotiation."""
    data = text.encode() + b"\n"
    assert len(data) < 128
    return bytes([len(data)]) + data


def yamux(kind: int, flags: int, stream: int, length: int, data: bytes = b"") -> bytes:
    """One Yamux frame."""
    return struct.pack(">BBHII", 0, kind, flags, stream, length) + data


def introduction(keys: KeyPair) -> Callable[[bytes], bytes]:
    """The payload of an honest handshake, as a function of the X25519 key that it signs."""

    def payload(public: bytes) -> bytes:
        signature = make_handshake_payload_sig(keys.private_key, X25519PublicKey.from_bytes(public))
        return NoiseHandshakePayload(keys.public_key, signature).serialize()

    return payload


class Stranger:
    """A hostile connection.

    All calls block for at most `COME_S`. They raise OSError or EOFError if the peer disconnects.
    """

    def __init__(
        self, port: int, source: str = "127.0.0.1", accepted: socket.socket | None = None
    ) -> None:
        """Dial, or wrap the inbound connection `accepted` and ignore the other arguments."""
        self.socket = accepted or socket.socket()
        self.socket.settimeout(COME_S)
        if accepted is None:
            self.socket.bind((source, 0))
            self.socket.connect(("127.0.0.1", port))
        self._noise: NoiseConnection | None = None
        self._plain = b""

    def raw(self, size: int) -> bytes:
        """Read an exact number of bytes from the socket."""
        data = b""
        while len(data) < size:
            piece = self.socket.recv(size - len(data))
            if not piece:
                raise EOFError("closed")
            data += piece
        return data

    def send(self, data: bytes) -> None:
        """Send all of `data`, encrypted if the Noise handshake is complete."""
        if self._noise is not None:
            data = self._noise.encrypt(data)
            data = len(data).to_bytes(2, "big") + data
        self.socket.sendall(data)

    def read(self, size: int) -> bytes:
        """Read an exact number of plaintext bytes."""
        while self._noise is not None and len(self._plain) < size:
            self._plain += self._noise.decrypt(self.raw(int.from_bytes(self.raw(2), "big")))
        if self._noise is None:
            return self.raw(size)
        data = self._plain[:size]
        self._plain = self._plain[size:]
        return data

    def read_line(self) -> str:
        """The next line of a negotiation."""
        return self.read(self.read(1)[0])[:-1].decode()

    def choose(self, protocol: str) -> None:
        """Negotiate `protocol` on the connection itself."""
        self.send(line("/multistream/1.0.0") + line(protocol))
        assert (self.read_line(), self.read_line()) == ("/multistream/1.0.0", protocol)

    def accept(self, protocol: str) -> None:
        """Negotiate `protocol` on an inbound connection."""
        self.send(line("/multistream/1.0.0"))
        assert (self.read_line(), self.read_line()) == ("/multistream/1.0.0", protocol)
        self.send(line(protocol))

    def secure(
        self, seed: bytes, payload: Callable[[bytes], bytes] | None = None, *, dialed: bool = True
    ) -> None:
        """Run Noise XX with the identity of `seed`, or with a payload built from the X25519 key.

        `dialed` is True if this side opened the connection.
        """
        static = X25519PrivateKey.generate()
        public = static.public_key().public_bytes_raw()
        handshake_payload = (payload or introduction(create_new_key_pair(seed)))(public)
        noise = NoiseConnection.from_name(b"Noise_XX_25519_ChaChaPoly_SHA256")
        noise.set_keypair_from_private_bytes(Keypair.STATIC, static.private_bytes_raw())
        if dialed:
            self.choose("/noise")
            noise.set_as_initiator()
        else:
            self.accept("/noise")
            noise.set_as_responder()
        noise.start_handshake()
        for number in range(3):
            if (number % 2 == 0) == dialed:
                message = noise.write_message(handshake_payload if number else b"")
                self.socket.sendall(len(message).to_bytes(2, "big") + message)
            else:
                noise.read_message(self.raw(int.from_bytes(self.raw(2), "big")))
        self._noise = noise

    def mux(self, seed: bytes) -> None:
        """Set up Noise, then Yamux."""
        self.secure(seed)
        self.choose("/yamux/1.0.0")

    def stream(self, number: int, data: bytes) -> None:
        """Open stream `number` (odd) and send `data` on it."""
        self.send(yamux(WINDOW, SYN, number, 0) + yamux(DATA, 0, number, len(data), data))

    def greet(
        self, seed: bytes, then: bytes = b"", cut: int = 0, names: tuple[str, str] = (CONTROL, BULK)
    ) -> None:
        """Complete a dial and send `then` on the control stream, without the last `cut` bytes."""
        self.mux(seed)
        hello = LinkHello(os.urandom(INSTANCE_BYTES), 1).encode() + then
        self.stream(1, line("/multistream/1.0.0") + line(names[0]) + hello[: len(hello) - cut])
        self.stream(3, line("/multistream/1.0.0") + line(names[1]))

    def read_until_closed(self) -> dict[int, bytes]:
        """Return the bytes of each stream, once the other side has closed the connection."""
        received: dict[int, bytes] = {}
        with suppress(ConnectionError, EOFError):
            while True:
                _, kind, _, stream, length = struct.unpack(">BBHII", self.read(12))
                if kind == DATA:
                    received[stream] = received.get(stream, b"") + self.read(length)
        return received

    def answer(self, stream: int) -> bytes:
        """Return the next data on `stream`, or b'' at its end."""
        while True:
            _, kind, flags, number, length = struct.unpack(">BBHII", self.read(12))
            data = self.read(length) if kind == DATA else b""
            if number == stream and (data or flags & (FIN | RST)):
                return data

    def leave(self) -> None:
        """Close the connection."""
        self.socket.close()
        raise EOFError("gone")

    def open_streams(self, flags: int) -> None:
        """Open streams until the peer disconnects."""
        for number in range(1, 20_001, 2):
            self.send(yamux(WINDOW, SYN | flags, number, 0))

    def ping(self) -> None:
        """Ping forever."""
        while True:
            self.send(yamux(PING, SYN, 0, 7) * 100)
            self.read(12 * 100)

    def boast(self) -> None:
        """Announce a 1 TB line on a stream, and start sending it."""
        self.stream(1, bytes([0x80, 0x80, 0x80, 0x80, 0x80, 0x20]) + bytes(60_000))


HALF_FRAME = (1000).to_bytes(4, "big") + bytes(500)

PHASES: dict[str, Callable[[Stranger, bytes], None]] = {
    "silent": lambda stranger, seed: None,
    "half a line": lambda stranger, seed: stranger.send(line("/multistream/1.0.0")[:7]),
    "half a Noise message": lambda stranger, seed: (
        stranger.choose("/noise"),
        stranger.send(b"\x00\x20" + bytes(16)),
    )[0],
    "no Yamux": lambda stranger, seed: stranger.secure(seed),
    "no stream": lambda stranger, seed: stranger.mux(seed),
    "no protocol": lambda stranger, seed: (
        stranger.mux(seed),
        stranger.stream(1, line("/multistream/1.0.0")[:7]),
    )[0],
    "half a hello": lambda stranger, seed: stranger.greet(seed, cut=5),
    "half a frame": lambda stranger, seed: stranger.greet(seed, HALF_FRAME),
}
FLOODS: dict[str, Callable[[Stranger, bytes], None]] = {
    "come and go": lambda stranger, seed: stranger.leave(),
    "garbage": lambda stranger, seed: stranger.send(os.urandom(1000)),
    "an endless line": lambda stranger, seed: stranger.send(
        b"\xff\xff\xff\xff\xff\x20" + bytes(100_000)
    ),
    "an endless line on a stream": lambda stranger, seed: (stranger.mux(seed), stranger.boast())[0],
    "a handshake and gone": lambda stranger, seed: (stranger.mux(seed), stranger.leave())[0],
    "streams that stay": lambda stranger, seed: (stranger.mux(seed), stranger.open_streams(0))[0],
    "streams that end": lambda stranger, seed: (stranger.mux(seed), stranger.open_streams(RST))[0],
    "pings": lambda stranger, seed: (stranger.mux(seed), stranger.ping())[0],
}


def sources(count: int) -> list[str]:
    """Addresses that the attackers come from: 4 in each /24."""
    return [f"127.{1 + n // 1024}.{n // 4 % 256}.{1 + n % 4}" for n in range(count)]


def main(phases: str, port: int, count: int, addresses: int) -> None:
    held: dict[int, Stranger] = {}
    refused = 0
    began = time.monotonic()
    everywhere = sources(addresses)
    for number, phase in enumerate(phases.split(",") * count):
        try:
            stranger = Stranger(port, everywhere[number % addresses])
            (PHASES | FLOODS)[phase](stranger, os.urandom(32))
            held[stranger.socket.fileno()] = stranger
        except OSError, EOFError:
            refused += 1
    say({"held": len(held), "refused": refused, "took_s": round(time.monotonic() - began, 2)})
    began = time.monotonic()
    last = 0.0
    poll = select.poll()
    poll.register(0, select.POLLIN)
    for descriptor, stranger in held.items():
        stranger.socket.setblocking(False)
        poll.register(descriptor, select.POLLIN)
    while held:
        ready = [descriptor for descriptor, _ in poll.poll(1000)]
        for descriptor in ready:
            if descriptor in held and gone(held[descriptor]):
                poll.unregister(descriptor)
                held.pop(descriptor).socket.close()
                last = time.monotonic() - began
        if 0 in ready:
            break
    say({"left": len(held), "last_s": round(last, 2)})


def gone(stranger: Stranger) -> bool:
    """Return whether the peer has closed the connection. Received data is discarded."""
    try:
        return not stranger.socket.recv(1 << 16)
    except BlockingIOError:
        return False
    except OSError:
        return True


def say(what: dict[str, float]) -> None:
    """Print a line for the parent process."""
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:5]))
