"""The base class of every group of settings."""

from __future__ import annotations

from collections.abc import Mapping
from copy import copy
from typing import TYPE_CHECKING, Any, Self, cast

from pydantic import BaseModel, ConfigDict, model_validator

from fairlead._compat.settings import RENAMED, former_value, rename_section


class Section(BaseModel):
    """Base class for a group of settings.

    Sections are immutable and reject unknown keys. The docstring below each field is its help text.
    """

    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _rename_former_keys(cls, values: Any) -> Any:
        return (
            rename_section(cast(Mapping[str, Any], values), cls.model_fields) if isinstance(values, Mapping) else values
        )

    @classmethod
    def __pydantic_init_subclass__(cls, **_: Any) -> None:
        """Apply a default that a subclass declares under a field's former name to the current field."""
        old = [name for name in cls.model_fields if RENAMED.get(name, "") in cls.model_fields]
        for name in old:
            field = cls.model_fields.pop(name)
            new = RENAMED[name]
            if not field.is_required():
                cls.model_fields[new] = copy(cls.model_fields[new])
                cls.model_fields[new].default = rename_section({name: field.default}, {new})[new]
        if old:
            cls.model_rebuild(force=True)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        return super().model_copy(update=rename_section(update or {}, type(self).model_fields), deep=deep)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            new = RENAMED.get(name)
            if new in type(self).model_fields:
                return former_value(name, getattr(self, new))
            return super().__getattr__(name)
