"""One host's mount of a network file system, as a FUSE server: `remote_mount.py DEVICE SOURCE`.

Writes to SOURCE stand for those of other hosts, and cause no inotify event in the mount. Locks stay on the host. While SOURCE/../unlisted
exists, the engines' directories list only what the host has asked for, so that no scan finds a new file."""

import errno
import itertools
import os
import struct
import sys

LOOKUP, GETATTR, UNLINK, RMDIR, RENAME, OPEN, READ, WRITE, STATFS, RELEASE = 1, 3, 10, 11, 12, 14, 15, 16, 17, 18
INIT, OPENDIR, READDIR, RELEASEDIR, CREATE = 26, 27, 28, 29, 35
UNANSWERED = 2, 36, 42
DIRECT_IO = 1


class Server:
    def __init__(self, source: str) -> None:
        self.source = source
        self.paths = {1: source.encode()}
        self.listings: dict[int, list[os.DirEntry[bytes]]] = {}
        self.handles = itertools.count(1)

    def attributes(self, path: bytes) -> tuple[int, bytes]:
        s = os.lstat(path)
        times = [int(s.st_mtime)] * 3 + [0] * 3
        return s.st_ino + 1, struct.pack("6Q10I", s.st_ino, s.st_size, s.st_blocks, *times, s.st_mode, s.st_nlink, 0, 0, 0, 4096, 0)

    def entry(self, path: bytes) -> bytes:
        node, attributes = self.attributes(path)
        self.paths[node] = path
        return struct.pack("4Q2I", node, 0, 0, 0, 0, 0) + attributes

    def listing(self, handle: int, offset: int, size: int) -> bytes:
        out = b""
        for at, each in enumerate(self.listings[handle][offset:], offset + 1):
            record = struct.pack("QQII", each.inode(), at, len(each.name), 4 if each.is_dir() else 8)
            record += each.name + bytes(-len(each.name) % 8)
            if len(out) + len(record) > size:
                break
            out += record
        return out

    def open_listing(self, path: bytes) -> bytes:
        is_hidden = (path.endswith(b"_r0") or b"/namespace-" in path) and os.path.exists(f"{self.source}/../unlisted")
        handle = next(self.handles)
        known = set(self.paths.values())
        self.listings[handle] = [each for each in os.scandir(path) if not is_hidden or each.path in known]
        return struct.pack("QII", handle, 0, 0)

    def answer(self, operation: int, path: bytes, body: bytes) -> bytes:
        def child(at: int = 0, number: int = 0) -> bytes:
            return path + b"/" + body[at:].split(b"\0")[number]

        def create() -> bytes:
            handle = os.open(child(16), struct.unpack_from("I", body)[0], 0o644)
            return self.entry(child(16)) + struct.pack("QII", handle, DIRECT_IO, 0)

        def rename() -> None:
            os.rename(child(8), child(8, 1))
            self.entry(child(8, 1))

        handle, offset, size = struct.unpack_from("QQI", body.ljust(20, b"\0"))
        operations = {
            INIT: lambda: struct.pack("4I2HI", 7, 22, 0, 0, 64, 48, 1 << 16),
            LOOKUP: lambda: self.entry(child()),
            GETATTR: lambda: struct.pack("QII", 0, 0, 0) + self.attributes(path)[1],
            STATFS: lambda: struct.pack("5Q10I", *[1 << 30] * 5, 4096, 255, 4096, *[0] * 7),
            UNLINK: lambda: os.unlink(child()),
            RMDIR: lambda: os.rmdir(child()),
            RENAME: rename,
            CREATE: create,
            OPEN: lambda: struct.pack("QII", os.open(path, os.O_RDWR), DIRECT_IO, 0),
            READ: lambda: os.pread(handle, size, offset),
            WRITE: lambda: struct.pack("II", os.pwrite(handle, body[40:], offset), 0),
            RELEASE: lambda: os.close(handle),
            OPENDIR: lambda: self.open_listing(path),
            READDIR: lambda: self.listing(handle, offset, size),
            RELEASEDIR: lambda: self.listings.pop(handle).clear(),
        }
        if operation not in operations:
            raise OSError(errno.ENOSYS, "")
        return operations[operation]() or b""

    def serve(self, device: int) -> None:
        while True:
            message = os.read(device, 70_000)
            operation, unique, node = struct.unpack_from("<IQQ", message, 4)
            if operation in UNANSWERED:
                continue
            try:
                code, out = 0, self.answer(operation, self.paths.get(node, b""), message[40:])
            except OSError as error:
                code, out = -(error.errno or errno.EIO), b""
            try:
                os.write(device, struct.pack("IiQ", 16 + len(out), code, unique) + out)
            except FileNotFoundError:
                continue  # The caller was interrupted.


if __name__ == "__main__":
    Server(sys.argv[2]).serve(int(sys.argv[1]))
