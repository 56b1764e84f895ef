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
from pathlib import Path
from types import CodeType

from broker.common.runtime.heap_sharing import HeapSharing

TESTED_VERSIONS = frozenset({(3, 11), (3, 12), (3, 13)})
_VERSIONS_WITH_IMMORTAL_OBJECTS = frozenset({(3, 12), (3, 13)})
_IMMORTAL_COUNT = 0xFFFF_FFFF
"""`_Py_IMMORTAL_REFCNT` in the 64-bit builds of Python 3.12 and 3.13."""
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
    # Evicting an entry of the type attribute cache would change a reference count elsewhere.
    if sys.version_info >= (3, 13):
        sys._clear_internal_caches()  # noqa: SLF001 (documented under this name)
    else:
        sys._clear_type_cache()  # noqa: SLF001
    gc.collect()  # without a full collection, a node needs 2 MB more
    sharing = _make_objects_immortal() if share else HeapSharing.DISABLED
    gc.freeze()
    return sharing


def fill_gaps(sharing: HeapSharing) -> None:
    """Occupy the free blocks between long-lived objects. Call this just before the first fork.

    Those pages are resident already, so this costs next to no memory.
    """
    if sharing in {HeapSharing.ACTIVE, HeapSharing.PARTIAL}:
        _fill_object_allocator_gaps()
        _fill_malloc_gaps()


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
    if sys.version_info[:2] not in _VERSIONS_WITH_IMMORTAL_OBJECTS:
        return HeapSharing.PARTIAL
    set_count = _find_reference_count_setter()
    if not _passes_self_check(set_count):
        return HeapSharing.SELF_CHECK_FAILED
    pending = gc.get_objects()
    while pending:
        batch = pending[-_BATCH_SIZE:]
        del pending[-_BATCH_SIZE:]
        pending += _mark(batch, set_count)
    return HeapSharing.ACTIVE


def _mark(objects: list[object], set_count: Callable[[int, int], None]) -> list[object]:
    """Mark those of the objects that are still mortal, and return what they refer to."""
    marked = []
    hidden: list[object] = []  # the references that the garbage collector does not follow
    for item in objects:
        if sys.getrefcount(item) < _IMMORTAL_COUNT_MIN:
            set_count(id(item), _IMMORTAL_COUNT)
            marked.append(item)
            if type(item) is dict:
                hidden += item
            elif type(item) is CodeType:
                hidden += (item.co_consts, item.co_names, item.co_name, item.co_qualname)
    return gc.get_referents(*marked) + hidden


def _find_reference_count_setter() -> Callable[[int, int], None]:
    """Return `Py_SET_REFCNT`, which the stable ABI exports as a function since Python 3.13."""
    if hasattr(ctypes.pythonapi, "_Py_SetRefcnt"):
        prototype = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.c_ssize_t)
        return prototype(("_Py_SetRefcnt", ctypes.pythonapi))
    return _write_reference_count


def _write_reference_count(address: int, count: int) -> None:
    ctypes.c_ssize_t.from_address(address).value = count


def _passes_self_check(set_count: Callable[[int, int], None]) -> bool:
    """Check on a throwaway object where its count is, and that marking it stops the counting."""
    probe = object()
    count = ctypes.c_ssize_t.from_address(id(probe))
    before = count.value
    references = [probe]
    if count.value != before + 1 or sys.getrefcount(None) < _IMMORTAL_COUNT_MIN:
        return False
    set_count(id(probe), _IMMORTAL_COUNT)
    # Python 3.14 releases a C function's result without checking for this count.
    next(iter(references))
    references.append(probe)
    after_increment = count.value
    references.clear()
    return after_increment == count.value == _IMMORTAL_COUNT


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
