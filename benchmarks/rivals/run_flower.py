"""A Flower client or the server. Weights travel as float16, and clients keep Adam's state."""

import socket
import time

import numpy as np
import torch
from flwr.client import NumPyClient, start_client
from flwr.common import Config, Metrics, NDArrays, ndarrays_to_parameters
from flwr.server import ServerConfig, start_server
from flwr.server.strategy import FedAvg, FedAvgM

from benchmarks.common.network import address_of
from benchmarks.rivals.member import POLL_S, Member
from benchmarks.rivals.settings import MEMBERS, SERVER, STEPS

HOST = address_of(SERVER)
PORT = 8080
SERVER_MOMENTUM = 0.6


class _Client(NumPyClient):
    def __init__(self, member: Member) -> None:
        self._member = member

    def fit(self, parameters: NDArrays, config: Config) -> tuple[NDArrays, int, Metrics]:
        member = self._member
        with torch.no_grad():
            for parameter, values in zip(member.model.parameters(), parameters, strict=True):
                parameter.copy_(torch.from_numpy(values))
        member.submit()
        for _ in range(member.run.interval):
            member.step()
        return _weights(member), 1, {}


def _serve(member: Member) -> None:
    options = {
        "fraction_evaluate": 0.0,
        "min_fit_clients": MEMBERS,
        "min_available_clients": MEMBERS,
        "initial_parameters": ndarrays_to_parameters(_weights(member)),
    }
    has_momentum = member.run.variant == "fedavgm"
    start_server(
        server_address=f"{HOST}:{PORT}",
        config=ServerConfig(num_rounds=STEPS // member.run.interval + 1),
        strategy=FedAvgM(server_momentum=SERVER_MOMENTUM, **options)
        if has_momentum
        else FedAvg(**options),
    )


def _weights(member: Member) -> NDArrays:
    return [value.detach().numpy().astype(np.float16) for value in member.model.parameters()]


def _is_server_listening() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, PORT)) == 0


def main() -> None:
    member = Member()
    if member.index == SERVER:
        _serve(member)
        return
    while not _is_server_listening():
        time.sleep(POLL_S)
    start_client(server_address=f"{HOST}:{PORT}", client=_Client(member).to_client(), insecure=True)


if __name__ == "__main__":
    main()
