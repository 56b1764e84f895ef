"""Prepares the preloaded heap so that forked children copy as few of its pages as possible.

A child copies a page when it changes a reference count there, or allocates a free block there.
Immortal objects (PEP 683) prevent the first, and filling the allocators' gaps prevents the second.

This is the only module that depends on the interpreter's memory layout. It acts only on the builds
that we test, and only in supervisord, which has one thread and never opens a key. Both steps only
keep memory from being freed. Objects that are created afterward are counted and freed as usual.
"""

import ctypes
import gc
import platform
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import CodeType, FunctionType, ModuleType

from broker.common.runtime.heap_sharing import HeapSharing

TESTED_VERSIONS = frozenset({(3, 14), (3, 15)})
_IMMORTAL_COUNT_MIN = 0x8000_0000
_BATCH_SIZE = 500
"""Objects to mark at a time, so few that what they refer to is still in the processor's cache."""

_POOL_BYTES = 16_384
_BLOCK_SIZES = range(512, 0, -16)
"""The size classes of Python's allocator. Each pool holds blocks of one class."""
_CHUNK_SIZES = (65_536, 16_384, 4096, 2048, *range(1032, 8, -16))
_ALLOCATIONS_PER_SIZE_MAX = 100_000
_START_BRK_FIELD = 47 - 3
"""The heap's address in /proc/PID/stat, counted from the field after the name."""


def freeze_existing_objects(*, share: bool) -> HeapSharing:
    """Keep the garbage collector away from existing objects, and if `share`, stop counting them."""
    if share and _is_tested_build():
        _assign_versions()
    # Evicting an entry of the type attribute cache would change a reference count elsewhere.
    sys._clear_internal_caches()  # noqa: SLF001 (documented under this name)
    gc.collect()  # without a full collection, a node needs 2 MB more
    sharing = _make_objects_immortal() if share else HeapSharing.DISABLED
    gc.freeze()
    return sharing


def fill_gaps(sharing: HeapSharing) -> None:
    """Occupy the free blocks between long-lived objects. Call this just before the first fork.

    Those pages are resident already, so this costs next to no memory.
    """
    if sharing is HeapSharing.ACTIVE:
        _fill_object_allocator_gaps()
        _fill_malloc_gaps()


def _assign_versions() -> None:
    """Use each class and each module's globals, so that no child is the first to.

    The interpreter's caches refer to them by a version number, which it writes at the first use.
    """
    classes = {object}
    while classes:
        for kind in classes:
            with suppress(AttributeError):
                type.__getattribute__(kind, "_")
        classes = {derived for kind in classes for derived in type.__subclasses__(kind)}
    for module in tuple(sys.modules.values()):
        if isinstance(module, ModuleType):
            FunctionType(_read_globals.__code__.replace(), vars(module))()


def _read_globals() -> None:
    """Read a global often enough for the interpreter to cache its place."""
    for _ in (1, 2, 3):
        _ = __name__


def _is_tested_build() -> bool:
    return (
        sys.implementation.name == "cpython"
        and sys.version_info[:2] in TESTED_VERSIONS
        and not sys.abiflags  # debug and free-threaded builds have other object headers
        and ctypes.sizeof(ctypes.c_void_p) == ctypes.sizeof(ctypes.c_uint64)
        and sys.byteorder == "little"
    )


def _make_objects_immortal() -> HeapSharing:
    if not _is_tested_build():
        return HeapSharing.UNSUPPORTED
    immortalize = _find_immortalizer()
    if immortalize is None or not _passes_self_check(immortalize):
        return HeapSharing.SELF_CHECK_FAILED
    pending = gc.get_objects()
    while pending:
        batch = pending[-_BATCH_SIZE:]
        del pending[-_BATCH_SIZE:]
        pending += _mark(batch, immortalize)
    return HeapSharing.ACTIVE


def _mark(objects: list[object], immortalize: Callable[[int], None]) -> list[object]:
    """Mark those of the objects that are still mortal, and return what they refer to."""
    marked = []
    hidden: list[object] = []  # the references that the garbage collector does not follow
    for item in objects:
        if sys.getrefcount(item) < _IMMORTAL_COUNT_MIN:
            immortalize(id(item))
            marked.append(item)
            if type(item) is dict:
                hidden += item
            elif type(item) is CodeType:
                hidden += (item.co_consts, item.co_names, item.co_name, item.co_qualname)
    return gc.get_referents(*marked) + hidden


def _find_immortalizer() -> Callable[[int], None] | None:
    """Return `_Py_SetImmortal`. Its public wrapper refuses an object with several references."""
    if not hasattr(ctypes.pythonapi, "_Py_SetImmortal"):
        return None
    return ctypes.PYFUNCTYPE(None, ctypes.c_void_p)(("_Py_SetImmortal", ctypes.pythonapi))


def _passes_self_check(immortalize: Callable[[int], None]) -> bool:
    """Check on a throwaway object that marking it stops the counting."""
    probe = object()
    references = [probe]
    immortalize(id(probe))
    count = sys.getrefcount(probe)
    next(iter(references))  # the result of a C function is released by a path of its own
    references *= 3
    return sys.getrefcount(probe) == count >= _IMMORTAL_COUNT_MIN


def _fill_object_allocator_gaps() -> None:
    if not hasattr(ctypes.pythonapi, "_PyMem_GetCurrentAllocatorName"):
        return
    get_allocator_name = ctypes.PYFUNCTYPE(ctypes.c_char_p)(
        ("_PyMem_GetCurrentAllocatorName", ctypes.pythonapi)
    )
    if get_allocator_name() != b"pymalloc":
        return  # PYTHONMALLOC or development mode chose an allocator without these pools
    allocate = ctypes.PYFUNCTYPE(ctypes.c_size_t, ctypes.c_size_t)(
        ("PyObject_Malloc", ctypes.pythonapi)
    )
    for size in _BLOCK_SIZES:
        previous_pool = taken_bytes = 0
        for _ in range(_ALLOCATIONS_PER_SIZE_MAX):
            pool = allocate(size) // _POOL_BYTES
            taken_bytes = taken_bytes + size if pool == previous_pool else 0
            previous_pool = pool
            if taken_bytes >= _POOL_BYTES * 0.9:
                break  # a new pool, so the older ones are full


def _fill_malloc_gaps() -> None:
    """Return the free pages of glibc's heap to the system, then allocate until the heap grows."""
    if platform.libc_ver()[0] != "glibc":
        return
    libc = ctypes.CDLL(None)
    libc.malloc.argtypes = [ctypes.c_size_t]
    libc.malloc.restype = ctypes.c_size_t
    libc.sbrk.argtypes = [ctypes.c_ssize_t]
    libc.sbrk.restype = ctypes.c_size_t
    libc.free.argtypes = libc.malloc_trim.argtypes = [ctypes.c_size_t]
    libc.malloc_trim(0)
    fields = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()
    if len(fields) <= _START_BRK_FIELD:  # under qemu-user
        return
    start = int(fields[_START_BRK_FIELD])
    end = libc.sbrk(0) - 8192
    for size in _CHUNK_SIZES:
        for _ in range(_ALLOCATIONS_PER_SIZE_MAX):
            address = libc.malloc(size)
            if not start <= address < end - size:  # also true if another malloc is preloaded
                libc.free(address)
                break
