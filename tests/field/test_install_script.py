"""The `install.sh` of a generated host, on a host in namespaces of its own. test_deployment.py runs a cluster with it."""

import pytest
from empty_hosts import Workstation

HOST = "10.0.0.1"
TENANT = '\n[[tenant]]\nname = "{0}"\napi_key_file = "/etc/cairn/{0}.key"\n'


class Host:
    """Has Cairn's package. Its `systemctl` only records its arguments."""

    def __init__(self, workstation):
        self.workstation = workstation
        self.files = workstation.folder / "cairn-config/hosts" / HOST
        workstation.run(f"touch cairn.deb; boot {HOST}; cairn config generate {HOST}; scp cairn.deb {HOST}:")
        self.run("sudo apt install -y ./cairn.deb")
        (workstation.folder / "bin/systemctl").unlink()
        (workstation.folder / "bin/systemctl").write_text('#!/bin/sh\necho "$@" >>"$LOGS/started"\n')
        (workstation.folder / "bin/systemctl").chmod(0o755)
        (workstation.folder / "started").touch()

    def run(self, command):
        return self.workstation.run(f"ssh {HOST} '{command}'")

    def state(self):
        files = self.run('cd /etc/cairn; stat -c "%N %i %a %y" *; sha256sum *')
        return files, (self.workstation.folder / "started").read_text()

    def install(self):
        """Asserts that the script leaves nothing in /tmp."""
        stages = "find /tmp -maxdepth 1 -name cairn-install.\\*"
        before = self.run(stages)
        done = self.workstation.attempt(f'ssh {HOST} "rm -rf {HOST}"; scp -r {self.files} {HOST}:; ssh {HOST} sudo sh {HOST}/install.sh')
        assert self.run(stages) == before
        return done


@pytest.fixture
def host(tmp_path):
    workstation = Workstation(tmp_path)
    try:
        yield Host(workstation)
    finally:
        workstation.stop()


def test_files_are_installed_only_if_all_roles_accept_them(host):
    router = host.files / "router.toml"
    generated = router.read_text()
    following_file = generated.replace('follow = "cluster"\n', 'tenants_file = "/etc/cairn/tenants.toml"\n')

    def rejected(*causes):
        before, done = host.state(), host.install()
        assert done.returncode == 1 and all(cause in done.stderr for cause in causes), done.stderr
        assert "cairn-install" not in done.stderr and host.state() == before

    # The last role's fault stops the first role's files too.
    router.write_text(f"lisen = 1\n{generated}")
    rejected("line 1", "did you mean `listen`", "nothing was installed")
    router.write_text(generated)
    assert host.install().returncode == 0
    assert host.state()[1] == "".join(f"enable --now cairn-{role}\n" for role in ("index", "agent", "router"))

    # The new files count, and not the valid ones that they would replace.
    key = (host.files / "tls.key").read_text()
    (host.files / "tls.key").write_text("damaged")
    rejected("/etc/cairn/tls.key", "index.toml agent.toml router.toml")
    (host.files / "tls.key").write_text(key)

    # A list from Windows names a new key, and one that only the host has.
    router.write_bytes(following_file.encode("utf-16"))
    (host.files / "tenants.toml").write_bytes((TENANT.format("new") + TENANT.format("local")).encode("utf-16"))
    (host.files / "new.key").write_text("3f9c1a7e5b2d4086" * 2)
    rejected("/etc/cairn/local.key")
    host.run("umask 077; openssl rand -hex 32 >/etc/cairn/local.key")
    (host.files / "keys").mkdir()
    rejected("keys is no regular file")
    (host.files / "keys").rmdir()
    done = host.install()
    assert done.returncode == 0, done.stderr
    host.run(f"cmp {HOST}/router.toml /etc/cairn/router.toml && cairn router --check-config /etc/cairn/router.toml")
    assert host.run("cat /etc/cairn/router.toml.~2~") == generated
