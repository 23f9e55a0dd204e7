"""Complete the API reference with details that are in the source code but not in docstrings.

Every dataclass field and enum member is listed, with its trailing comment unless the docstring
describes it. A default that is a named constant is shown as its value.
"""

from typing import Any

import griffe


class SourceDetails(griffe.Extension):
    def on_class(self, *, cls: griffe.Class, **kwargs: Any) -> None:
        is_enum = any(str(base).endswith("Enum") for base in cls.bases)
        is_dataclass = any(item.callable_path == "dataclasses.dataclass" for item in cls.decorators)
        if cls.docstring is None or not (is_enum or is_dataclass):
            return
        section = _attributes_section(cls.docstring)
        described = {entry.name: entry for entry in section.value}
        section.value = [
            described.get(name) or _describe(attribute)
            for name, attribute in cls.attributes.items()
            if name in described or _is_public_field(attribute)
        ]
        if is_enum:
            section.title = "Members:"

    def on_function(self, *, func: griffe.Function, **kwargs: Any) -> None:
        for parameter in func.parameters:
            default = parameter.default
            is_constant = isinstance(default, griffe.ExprName) and default.name.isupper()
            if is_constant and default.canonical_path.startswith("p2pnode."):
                constant = func.modules_collection[default.canonical_path]
                parameter.default = constant.value


def _attributes_section(docstring: griffe.Docstring) -> griffe.DocstringSectionAttributes:
    for section in docstring.parsed:
        if isinstance(section, griffe.DocstringSectionAttributes):
            return section
    section = griffe.DocstringSectionAttributes([])
    docstring.parsed.append(section)
    return section


def _is_public_field(attribute: griffe.Attribute) -> bool:
    is_derived = "property" in attribute.labels or "init=False" in str(attribute.value)
    return not (is_derived or attribute.is_private)


def _describe(attribute: griffe.Attribute) -> griffe.DocstringAttribute:
    comment = attribute.lines[-1].partition("  # ")[2]
    return griffe.DocstringAttribute(
        attribute.name, description=comment, annotation=attribute.annotation
    )
