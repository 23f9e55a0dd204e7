"""Run a user's merge rule behind the checks that the built-in rules make themselves."""

import copy
from collections.abc import Mapping
from dataclasses import replace
from inspect import isclass

import torch

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import Model, ModelError, Schema, State, check, check_forms
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.base import (
    LOCAL_ROLES,
    MergeRule,
    ModelReader,
    Received,
    attribute_errors_to,
)
from p2pnode.protocols.registry import is_user_code
from p2pnode.user_code.errors import describe_type
from p2pnode.user_code.loading import load_code, name_of, reporting_user_errors, unbound

SIGNATURE = "merge(schema, local, local_weight, received)"


class UserRule:
    """A `MergeRule` that passes only copies of valid tensors to the user's code.

    Running statistics and integer tensors are not passed, and keep their local values. Half
    precision is passed as float32.

    Args:
        spec: A class or an object with a method `merge`, or a function with that signature, or the
            name of one. An object is copied, so that no two nodes share its state.

    Raises:
        ConfigError: `spec` is none of these.
    """

    def __init__(self, spec: object) -> None:
        self.name = name_of(spec)
        code = load_code("merge", spec)
        with reporting_user_errors("merge", f"creating merge rule '{self.name}' failed"):
            rule = code() if isclass(unbound(code)) else copy.deepcopy(code)
        self._merge = getattr(rule, "merge", rule)
        if not callable(self._merge):
            raise self.error(f"has no method {SIGNATURE}")

    @torch.no_grad()
    def merge(self, schema: Schema, local: Model, local_weight: float, received: Received) -> State:
        """See `MergeRule.merge`. Also raises `ConfigError` if the user's code fails."""
        check(schema, local)
        specs = tuple(spec for spec in schema.tensors if spec.role not in LOCAL_ROLES)
        averaged = replace(schema, tensors=specs).widened()

        def copy_of(model: Model) -> State:
            return {
                spec.name: model[spec.name].to(local[spec.name].device, spec.dtype, copy=True)
                for spec in averaged.tensors
            }

        copies = []
        for index, (weight, model) in enumerate(received):
            with attribute_errors_to(index):
                check(schema, model)
            copies.append((weight, copy_of(model)))
        with reporting_user_errors(
            "merge", f"merge rule '{self.name}' failed", f"fix its {SIGNATURE}"
        ):
            merged = self._merge(averaged, copy_of(local), local_weight, copies)
        if not isinstance(merged, Mapping):
            raise self.error(f"returned {describe_type(merged)}")
        try:
            check_forms(averaged, merged)
        except ModelError as error:
            raise self.error(f"returned an invalid model: {error}") from None
        return {name: merged.get(name, value).to(value, copy=True) for name, value in local.items()}

    def error(self, problem: str) -> ConfigError:
        """Return the error for a rule that breaks its contract."""
        return ConfigError(
            f"merge rule '{self.name}' {problem}; it must return a dict of finite tensors with the "
            "names, shapes and dtypes of `local`",
            code=ErrorCode.INVALID_VALUE,
            subject="merge",
        )


def load_rule(spec: object) -> MergeRule:
    """Return a new built-in rule or `UserRule`. Raises `ConfigError` if there is none."""
    if is_user_code(spec):
        return UserRule(spec)
    try:
        return rule_named(str(spec))
    except ValueError as error:
        raise ConfigError(str(error), code=ErrorCode.UNKNOWN_NAME, subject="merge") from None


def try_rule(spec: object, schema: Schema, read_model: ModelReader) -> None:
    """Raise `ConfigError` if a user's rule cannot merge a model with one or two similar models."""
    if not is_user_code(spec):
        return
    rule = UserRule(spec)
    model = dict(read_model())
    received = []
    for factor in (0.9, 0.7):
        other = {
            name: factor * value if value.is_floating_point() else value
            for name, value in model.items()
        }
        received.append((1.0, other))
        try:
            check(schema, rule.merge(schema, model, 1.0, received))
        except ModelError as error:
            raise rule.error(f"returned an invalid model: {error}") from None
