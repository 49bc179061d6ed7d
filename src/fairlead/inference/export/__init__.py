"""Exports models in the GGUF format, for llama.cpp and Ollama."""

import sys
from types import ModuleType

from fairlead.inference.export.run import describe as describe
from fairlead.inference.export.run import export as export

__all__ = ["describe", "export"]


class _CallablePackage(ModuleType):
    """`fairlead.export` is both this package and the function of the Python API."""

    __call__ = __wrapped__ = staticmethod(export)


sys.modules[__name__].__class__ = _CallablePackage
