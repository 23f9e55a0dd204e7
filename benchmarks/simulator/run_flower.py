# mypy: disable-error-code="import-not-found"
"""Runs the workload in Flower's simulation: FedAvg with all clients in every round.

One Ray actor runs all clients and caches their data and models, so it imports torch only once.
As in Flower's tutorial, each round starts with a new optimizer. Clients do not evaluate.
"""

from __future__ import annotations

from flwr.app import ArrayRecord, ConfigRecord, Context, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import Grid, ServerApp
from flwr.serverapp.strategy import FedAvg
from flwr.simulation import run_simulation

from benchmarks.common.records import Record
from benchmarks.simulator.process import total_cpu_seconds
from benchmarks.simulator.workload import LOCAL_STEPS, accuracy, node_task, round_batches

BACKEND = {
    "init_args": {"address": "local", "num_cpus": 1},  # Never join a running cluster.
    "client_resources": {"num_cpus": 1, "num_gpus": 0},
}


def _train(message: Message, context: Context) -> Message:
    config = message.content["config"]
    task = node_task(int(context.node_config["partition-id"]), config["nodes"], config["seed"])
    task.model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    optimizer = task.optimizer(task.model.parameters())
    examples = 0
    for inputs, labels in round_batches(task):
        optimizer.zero_grad()
        task.loss(task.model(inputs), labels).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        examples += len(labels)
    arrays = ArrayRecord(task.model.state_dict())
    metrics = MetricRecord({"num-examples": examples})
    return Message(RecordDict({"arrays": arrays, "metrics": metrics}), reply_to=message)


def run(nodes: int, rounds: int, seed: int) -> Record:
    """Return the figures of one run. Raises `RuntimeError` if a client has failed."""
    figures: Record = {}

    def serve(grid: Grid, context: Context) -> None:
        task = node_task(0, nodes, seed)
        strategy = FedAvg(
            fraction_evaluate=0.0,
            min_train_nodes=nodes,
            min_available_nodes=nodes,
            train_metrics_aggr_fn=lambda replies, _: MetricRecord({"replies": len(replies)}),
        )
        result = strategy.start(
            grid,
            ArrayRecord(task.model.state_dict()),
            num_rounds=rounds,
            train_config=ConfigRecord({"nodes": nodes, "seed": seed}),
        )
        replies = sum(each["replies"] for each in result.train_metrics_clientapp.values())
        if replies != nodes * rounds:
            raise RuntimeError(f"expected {nodes * rounds} replies from clients, got {replies}")
        task.model.load_state_dict(result.arrays.to_torch_state_dict())
        figures["steps"] = replies * LOCAL_STEPS
        figures["accuracy"] = accuracy(task)
        figures["cpu_s"] = total_cpu_seconds()  # While Ray's processes still exist.

    server = ServerApp()
    server.main()(serve)
    client = ClientApp()
    client.train()(_train)
    run_simulation(server, client, num_supernodes=nodes, backend_config=BACKEND)
    return figures
