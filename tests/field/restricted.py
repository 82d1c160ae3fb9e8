"""Runs a command under restrictions of its host: `restricted.py RESTRICTION... -- COMMAND...`. Mounts need root."""

import ctypes
import errno
import os
import platform
import struct
import sys

LIBC = ctypes.CDLL(None, use_errno=True)
NEW_MOUNTS, RECURSIVE_PRIVATE, BIND = 0x20000, 0x44000, 0x1000
OPENAT2, INOTIFY_INIT1 = 437, {"x86_64": 294, "aarch64": 26}[platform.machine()]


def check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def fail_call(number: int, error: int) -> None:
    """A seccomp filter: loads the call's number, compares it, and returns the error or allows the call."""
    steps = [(0x20, 0, 0, 0), (0x15, 0, 1, number), (0x06, 0, 0, 0x50000 | error), (0x06, 0, 0, 0x7FFF0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in steps))
    no_new_privileges, set_seccomp, with_filter = 38, 22, 2
    check(LIBC.prctl(no_new_privileges, 1, 0, 0, 0))
    check(LIBC.prctl(set_seccomp, with_filter, struct.pack("HP", len(steps), ctypes.addressof(code)), 0, 0))


def bind(source: str, path: str) -> None:
    check(LIBC.unshare(NEW_MOUNTS))
    check(LIBC.mount(None, b"/", None, RECURSIVE_PRIVATE, None))
    check(LIBC.mount(source.encode(), path.encode(), None, BIND, None))


if __name__ == "__main__":
    end = sys.argv.index("--")
    for restriction in sys.argv[1:end]:
        match restriction.split(":"):
            case ["no-openat2"]:
                fail_call(OPENAT2, errno.ENOSYS)
            case ["no-inotify"]:
                fail_call(INOTIFY_INIT1, errno.EMFILE)
            case ["bind", source, path]:
                bind(source, path)
            case _:
                sys.exit(f"unknown restriction {restriction}")
    os.execv(sys.argv[end + 1], sys.argv[end + 1 :])
