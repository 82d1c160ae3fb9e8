"""Lets SGLang be imported without its kernel library."""

import importlib.abc
import importlib.machinery
from types import ModuleType
from typing import Any


class MissingKernel(ModuleType):
    """Any name in SGLang's kernel library, which needs a GPU. It can be imported, and fails if it is called."""

    def __getattr__(self, name: str) -> "MissingKernel":
        if name.startswith("__"):
            raise AttributeError(name)
        return MissingKernel(f"{self.__name__}.{name}")

    def __call__(self, *_: Any, **__: Any) -> None:
        raise NotImplementedError(f"a paced engine has no kernel {self.__name__}")


class KernelImporter(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name: str, *_: Any, **__: Any) -> importlib.machinery.ModuleSpec | None:
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if name.split(".")[0] == "sgl_kernel" else None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> ModuleType:
        return MissingKernel(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        """The module has no code."""
