"""Runs a command as systemd runs one of our units: `service.py UNIT [SETTING=VALUE...] [-- COMMAND...]`. Needs root.

The settings are those of a drop-in, and the default command is the unit's. The restrictions follow systemd.exec(5). An unknown setting is
an error, so that a new restriction can't stay untested.
"""

import ctypes
import errno
import mmap
import os
import pwd
import socket
import stat
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

from restricted import LIBC, NEW_MOUNTS, RECURSIVE_PRIVATE, check

UNITS = Path(__file__).resolve().parents[2] / "deploy/systemd"
IMITATED = {
    *("ExecStart", "User", "UMask", "StateDirectory", "StateDirectoryMode", "TemporaryFileSystem", "ProtectSystem", "ReadWritePaths"),
    *("ProtectHome", "ProtectProc", "NoNewPrivileges", "SystemCallFilter", "SystemCallArchitectures", "RestrictAddressFamilies"),
    *("RestrictSUIDSGID", "RestrictNamespaces", "RestrictRealtime", "MemoryDenyWriteExecute", "LockPersonality"),
}
# These restrict nothing, or only what a user without privileges can't do anyway.
WITHOUT_EFFECT = {
    *("Type", "Restart", "RestartSec", "TimeoutStopSec", "LimitNOFILE", "CPUWeight", "CapabilityBoundingSet", "PrivateDevices"),
    "LogRateLimitIntervalSec",
    *("ProtectClock", "ProtectControlGroups", "ProtectHostname", "ProtectKernelLogs", "ProtectKernelModules", "ProtectKernelTunables"),
}
OPEN_TREE, MOVE_MOUNT, MOUNT_SETATTR, HERE, CLONE, RECURSIVE, FROM_HANDLE, READ_ONLY = 428, 429, 442, -100, 1, 0x8000, 4, 1
KILL, FAIL, ALLOW, EQUAL, MASKED_EQUAL, FAMILIES = 0x80000000, 0x50000, 0x7FFF0000, 4, 7, 46
Settings = dict[str, list[str]]


class Comparison(ctypes.Structure):
    """libseccomp's `scmp_arg_cmp`."""

    _fields_ = [("argument", ctypes.c_uint), ("operation", ctypes.c_uint), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64)]


Rule = tuple[str, int, list[Comparison]]


def settings_of(unit: str, drop_in: list[str]) -> Settings:
    texts = [path.read_text() for path in (UNITS / f"{unit}.service", *sorted(UNITS.glob("cairn-.service.d/*.conf")))]
    lines = [line for text in texts for line in text.split("[Service]\n")[1].split("\n[")[0].splitlines()]
    settings: Settings = defaultdict(list)
    for line in [*lines, *drop_in]:
        if line and not line.startswith("#"):
            name, value = line.split("=", 1)
            settings[name] += value.split()
    if unknown := settings.keys() - IMITATED - WITHOUT_EFFECT:
        sys.exit(f"{__file__} doesn't imitate {unknown}; add them there")
    return settings


def protect_files(settings: Settings, user: pwd.struct_passwd) -> None:
    assert (settings["ProtectSystem"], settings["ProtectHome"]) == (["strict"], ["read-only"])
    check(LIBC.unshare(NEW_MOUNTS))
    check(LIBC.mount(None, b"/", None, RECURSIVE_PRIVATE, None))
    for path in settings["TemporaryFileSystem"]:
        check(LIBC.mount(b"tmpfs", path.encode(), b"tmpfs", 0, b"mode=755"))
    states = [f"/var/lib/{name}" for name in settings["StateDirectory"]]
    for path in states:
        os.makedirs(path, exist_ok=True)
        os.chown(path, user.pw_uid, user.pw_gid)
        os.chmod(path, int(settings["StateDirectoryMode"][-1], 8))
    writable = ["/dev", *states, *settings["ReadWritePaths"]]
    copies = {path: LIBC.syscall(OPEN_TREE, HERE, path.encode(), CLONE | RECURSIVE | os.O_CLOEXEC) for path in writable}
    attributes = (ctypes.c_uint64 * 4)(READ_ONLY)
    check(LIBC.syscall(MOUNT_SETATTR, HERE, b"/", RECURSIVE, attributes, ctypes.c_size_t(ctypes.sizeof(attributes))))
    for path, copy in copies.items():
        check(LIBC.syscall(MOVE_MOUNT, copy, b"", HERE, path.encode(), FROM_HANDLE))
    check(LIBC.mount(b"proc", b"/proc", b"proc", 0, f"hidepid={settings['ProtectProc'][-1]}".encode()))


def allowed_calls(settings: Settings) -> list[Rule]:
    listed = subprocess.run(["systemd-analyze", "syscall-filter"], capture_output=True, text=True, check=True).stdout
    groups = {words[0]: words[1:] for words in ([line.strip() for line in part.splitlines()] for part in listed.split("\n\n")) if words}

    def calls(names: list[str]) -> set[str]:
        return {call for name in names for call in (calls(groups[name]) if name.startswith("@") else [name])}

    return [(call, ALLOW, []) for call in calls(settings["SystemCallFilter"])]


def failing_calls(settings: Settings) -> list[Rule]:
    def has(argument: int, bits: int) -> list[Comparison]:
        return [Comparison(argument, MASKED_EQUAL, bits, bits)]

    denied, missing = FAIL | errno.EPERM, FAIL | errno.ENOSYS
    modes = [(call, at, bit) for call, at in [("fchmod", 1), ("fchmodat", 2), ("mkdirat", 2)] for bit in (stat.S_ISUID, stat.S_ISGID)]
    code = [("mmap", denied, has(2, mmap.PROT_WRITE | mmap.PROT_EXEC)), ("mprotect", denied, has(2, mmap.PROT_EXEC))]
    switches: dict[str, list[Rule]] = {
        "RestrictSUIDSGID": [("openat2", missing, []), *((call, denied, has(at, bit)) for call, at, bit in modes)],
        "RestrictNamespaces": [("clone3", missing, []), ("unshare", denied, []), ("setns", denied, [])],
        "RestrictRealtime": [("sched_setscheduler", denied, [Comparison(1, EQUAL, policy)]) for policy in (os.SCHED_FIFO, os.SCHED_RR)],
        "MemoryDenyWriteExecute": code,
        "LockPersonality": [("personality", denied, [])],
    }
    families = set(range(FAMILIES)) - {getattr(socket, name) for name in settings["RestrictAddressFamilies"]}
    sockets = [("socket", FAIL | errno.EAFNOSUPPORT, [Comparison(0, EQUAL, family)]) for family in families]
    return [*sockets, *(rule for name, rules in switches.items() if settings[name][-1:] == ["true"] for rule in rules)]


def install(seccomp: ctypes.CDLL, default: int, rules: list[Rule]) -> None:
    """libseccomp also sets `no_new_privs`, and admits only the native architecture."""
    seccomp.seccomp_init.restype = ctypes.c_void_p
    context = ctypes.c_void_p(seccomp.seccomp_init(ctypes.c_uint32(default)))
    for call, action, comparisons in rules:
        # Comments and the calls of other architectures have no number.
        if (number := seccomp.seccomp_syscall_resolve_name(call.encode())) >= 0:
            array = (Comparison * len(comparisons))(*comparisons)
            assert seccomp.seccomp_rule_add_array(context, ctypes.c_uint32(action), number, len(comparisons), array) == 0, call
    assert seccomp.seccomp_load(context) == 0


def main(unit: str, *words: str) -> None:
    end = words.index("--") if "--" in words else len(words)
    settings = settings_of(unit, list(words[:end]))
    command = list(words[end + 1 :]) or settings["ExecStart"]
    user = pwd.getpwnam(settings["User"][-1])
    allowed, seccomp = allowed_calls(settings), ctypes.CDLL("libseccomp.so.2")
    protect_files(settings, user)
    # The user may have no access to the directory of a build.
    program = os.open(command[0], os.O_RDONLY)
    os.chdir("/")
    os.umask(int(settings["UMask"][-1], 8))
    os.initgroups(user.pw_name, user.pw_gid)
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    install(seccomp, ALLOW, failing_calls(settings))
    install(seccomp, KILL, allowed)
    os.execve(program, command, os.environ | {"HOME": user.pw_dir})


if __name__ == "__main__":
    main(*sys.argv[1:])
