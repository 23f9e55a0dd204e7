"""A Flower client, and the server. Clients keep their optimizer's state between rounds."""

import socket
import time

import torch
from flwr.client import NumPyClient, start_client
from flwr.common import Config, Metrics, NDArrays, ndarrays_to_parameters
from flwr.server import ServerConfig, SimpleClientManager, start_server
from flwr.server.strategy import FedAvg, FedAvgM

from benchmarks.rivals.member import Meeting, Member
from benchmarks.rivals.settings import MEMBERS, STEPS, Run

HOST = "127.0.0.1"
PORT = 8080  # Each run has its own network namespace.
POLL_S = 0.2


class _Client(NumPyClient):
    def __init__(self, member: Member) -> None:
        self._member = member

    def fit(self, parameters: NDArrays, config: Config) -> tuple[NDArrays, int, Metrics]:
        self._load(parameters)
        if not config["is_final"]:
            for _ in range(self._member.run.interval):
                self._member.step()
        return _weights(self._member), 1, {}

    @torch.no_grad()
    def _load(self, weights: NDArrays) -> None:
        for parameter, values in zip(self._member.model.parameters(), weights, strict=True):
            parameter.copy_(torch.from_numpy(values))


def train(member: Member, meeting: Meeting) -> None:
    while not _is_server_listening():
        time.sleep(POLL_S)
    start_client(server_address=f"{HOST}:{PORT}", client=_Client(member).to_client(), insecure=True)


def serve(run: Run) -> None:
    """Run the server. An extra round without training delivers the final model."""
    rounds = STEPS // run.interval + 1
    clients = SimpleClientManager()

    def configure(number: int) -> Config:
        if number == 1:
            clients.wait_for(MEMBERS)
        return {"is_final": number == rounds}

    options = {
        "fraction_evaluate": 0.0,
        "on_fit_config_fn": configure,
        "initial_parameters": ndarrays_to_parameters(_weights(Member(run, index=0))),
    }
    strategy = (
        FedAvgM(server_momentum=run.momentum, **options) if run.momentum else FedAvg(**options)
    )
    start_server(
        server_address=f"{HOST}:{PORT}",
        config=ServerConfig(num_rounds=rounds),
        strategy=strategy,
        client_manager=clients,
    )


def _weights(member: Member) -> NDArrays:
    return [parameter.detach().numpy() for parameter in member.model.parameters()]


def _is_server_listening() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, PORT)) == 0
