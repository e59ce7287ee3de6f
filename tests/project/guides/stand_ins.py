"""The init process of a test machine, and stand-ins for the programs that can't run on it.

``tests/project/guides/machines.py`` installs this file as one program which, like BusyBox, acts on
the name that it is called by. It imports nothing of ours. Unknown arguments make a stand-in fail.
"""

import os
import pwd
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

SSH_PORT: Final = 22
PYTHON: Final = "python3.15"
PROGRAMS: Final = Path("/usr/local/sbin")
SITE_PACKAGES: Final = Path("/python/packages")  # the packages of the Python that runs the tests
UNITS: Final = Path("/run/units")  # each running service's pid, and its log


def init(name: str) -> None:
    """Serve ``ssh`` and reap orphans, until the test closes the standard input."""
    socket.sethostname(name)
    UNITS.mkdir()
    for program in ("apt-get", "journalctl", PYTHON, "scp", "ssh", "systemctl", "systemd-run"):
        (PROGRAMS / program).symlink_to("stand-ins")
    listener = socket.create_server(("0.0.0.0", SSH_PORT))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    if os.fork():
        os.write(1, b"ready\n")
        sys.stdin.read()
        return
    while True:
        with listener.accept()[0] as connection:
            if not os.fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                command, _, stdin = connection.makefile("rb").read().partition(b"\0")
                shell = ["bash", "-c", command]
                done = subprocess.run(shell, cwd="/root", input=stdin, capture_output=True)
                connection.sendall(b"%d\0%b\0%b" % (done.returncode, done.stderr, done.stdout))
                return


def _on(host: str, command: str, stdin: bytes = b"") -> bytes:
    """Run a command on another machine and return its output. Exit with its status if it fails."""
    with socket.create_connection((host.removeprefix("root@"), SSH_PORT)) as connection:
        connection.sendall(command.encode() + b"\0" + stdin)
        connection.shutdown(socket.SHUT_WR)
        status, stderr, stdout = connection.makefile("rb").read().split(b"\0", 2)
    os.write(2, stderr)
    if int(status):
        os.write(1, stdout)
        sys.exit(int(status))
    return stdout


def ssh(host: str, *command: str) -> None:
    sys.stdout.buffer.write(_on(host, " ".join(command), sys.stdin.buffer.read()))


def scp(*arguments: str) -> None:
    """Copy files in either direction. As with scp, a new file gets the mode of its source."""
    *sources, target = (each for each in arguments if each != "-q")
    for source in sources:
        host, _, path = source.rpartition(":")
        read = f"stat -c %a {path} && cat {path}"
        found = _on(host, read) if host else subprocess.check_output(["sh", "-c", read])
        mode, content = found.split(b"\n", 1)
        host, _, to = target.rpartition(":")
        write = (
            f"to={to}; if [ -d $to ]; then to=$to/{Path(path).name}; fi; "
            f"[ -e $to ] || install -m {mode.decode()} /dev/null $to && cat > $to"
        )
        if host:
            _on(host, write, content)
        else:
            subprocess.run(["sh", "-c", write], input=content, check=True)


# ---- Packages ------------------------------------------------------------------------------------


def apt_get(*arguments: str) -> None:
    command, *packages = (each for each in arguments if each not in ("-y", "-qq"))
    assert command in ("update", "install"), command
    assert {*packages} <= {"git", "prometheus", "python3-venv", "rclone", "redis-tools"}, packages
    if "rclone" in packages and not (PROGRAMS / "rclone").exists():
        (PROGRAMS / "rclone").symlink_to("stand-ins")
    if "prometheus" in packages and not (PROGRAMS / "promtool").exists():
        (PROGRAMS / "promtool").symlink_to("stand-ins")
        Path("/etc/prometheus").mkdir(exist_ok=True)
        subprocess.run(["useradd", "--system", "prometheus"], stderr=subprocess.DEVNULL)


def python(*arguments: str) -> None:
    """Run the real Python, but give a new virtual environment the stand-in for pip."""
    if arguments[:2] != ("-m", "venv"):
        os.execv(sys.executable, [sys.executable, *arguments])
    subprocess.run([sys.executable, "-S", *arguments, "--without-pip"], check=True)
    if not (pip := Path(arguments[-1], "bin/pip")).exists():
        pip.symlink_to(PROGRAMS / "stand-ins")


def pip(*arguments: str) -> None:
    """Install a project by copying its source. Requirements come from the tests' Python."""
    import tomllib

    environment = Path(sys.argv[0]).absolute().parents[1]
    (packages,) = environment.glob("lib/*/site-packages")
    if "--no-deps" not in arguments:
        (packages / "requirements.pth").write_text(f"{SITE_PACKAGES}\n")
    match [each for each in arguments if each not in ("-q", "--no-deps")]:
        case ["install", "-r", requirements] | ["install", "-r", requirements, "lupa"]:
            assert Path(requirements).is_file(), requirements
        case ["install", directory]:
            project = Path(directory).resolve()
            root = next(each for each in (project, *project.parents) if (each / "raft").is_dir())
            sources = [root / "kvstore", root / "raft", *project.glob("*_*.py")]
            subprocess.run(["cp", "-r", *sources, packages], check=True)
            scripts = tomllib.loads((project / "pyproject.toml").read_text())["project"]["scripts"]
            for name, entry_point in scripts.items():
                module, function = entry_point.split(":")
                (environment / "bin" / name).write_text(
                    f"#!{environment}/bin/python\nimport sys\n"
                    f"from {module} import {function}\nsys.exit({function}())\n"
                )
                (environment / "bin" / name).chmod(0o755)
        case unknown:
            raise AssertionError(unknown)


# ---- systemd -------------------------------------------------------------------------------------


def _settings(path: str) -> list[tuple[str, str]]:
    """Return the key-value pairs of a unit file or an environment file."""
    lines = Path(path).read_text().splitlines()
    return [line.partition("=")[::2] for line in lines if "=" in line and line[0] != "#"]


def _pid(service: str) -> int | None:
    file = UNITS / f"{service}.pid"
    return (
        int(file.read_text())
        if file.exists() and Path("/proc", file.read_text()).exists()
        else None
    )


def systemctl(*arguments: str) -> None:
    command, *units = (each for each in arguments if each not in ("--quiet", "--now"))
    assert command != "enable" or "--now" in arguments
    for service in dict.fromkeys(Path(unit).stem for unit in units):
        match command:
            case "reload" if service == "prometheus":
                subprocess.run(["cp", "-aT", "/etc/prometheus", "/run/prometheus"], check=True)
            case "enable" | "start":
                _start(service)
            case "is-active":
                raise SystemExit(0 if _pid(service) else 3)
            case "stop":
                _stop(service)
            case "restart":
                _stop(service)
                _start(service)
            case _:
                raise AssertionError(arguments)


def _stop(service: str) -> None:
    if pid := _pid(service):
        os.kill(pid, signal.SIGTERM)
    while _pid(service):
        time.sleep(0.02)


def _start(service: str) -> None:
    """Run a unit's ExecStart with its user, environment, directories, sockets and protections."""
    if _pid(service):
        return
    unit = dict(_settings(f"/etc/systemd/system/{service}.service"))
    user = pwd.getpwnam("nobody" if unit.get("DynamicUser") == "yes" else unit["User"])
    environ = {"PATH": os.environ["PATH"], "HOME": user.pw_dir, "LANG": "C.UTF-8"}
    environ |= _settings(unit["EnvironmentFile"]) if "EnvironmentFile" in unit else ()
    steps = ["cd /"]
    for kind, parent in (("StateDirectory", "/var/lib"), ("RuntimeDirectory", "/run")):
        if kind in unit:
            path, owner = f"{parent}/{unit[kind]}", f"-o {user.pw_uid} -g {user.pw_gid}"
            steps += [f"install -d {owner} -m {unit[f'{kind}Mode']} {path}"]
            steps += [f"mount --bind {path} {path}"]
    if unit.get("ProtectSystem") == "strict" or "DynamicUser" in unit:
        steps += ["mount -t tmpfs tmpfs /tmp", "mount --bind /dev/shm /dev/shm"]
        steps += [f"mount -o remount,bind,ro {path}" for path in ("/", "/etc", "/usr")]
    if unit.get("ProtectHome") == "yes":
        steps += ["mount -t tmpfs -o mode=0 tmpfs /root"]
    listeners = _listen(f"/etc/systemd/system/{service}.socket")
    if listeners:
        steps += [f"export LISTEN_PID=$$ LISTEN_FDS={len(listeners)}"]
    as_user = f"setpriv --reuid {user.pw_uid} --regid {user.pw_gid} --clear-groups --no-new-privs"
    steps += [f"exec {as_user} {unit['ExecStart']}"]
    with (UNITS / f"{service}.log").open("ab") as log:
        process = subprocess.Popen(
            ["unshare", "--mount", "sh", "-c", " && ".join(steps)],
            env=environ,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=listeners,
            start_new_session=True,
        )
    (UNITS / f"{service}.pid").write_text(str(process.pid))


def _listen(socket_unit: str) -> list[int]:
    """Open the sockets of a socket unit, if it is installed, as file descriptors 3, 4 and so on."""
    listeners = []
    for key, address in _settings(socket_unit) if Path(socket_unit).exists() else ():
        if key == "ListenStream" and address.startswith("/"):
            Path(address).unlink(missing_ok=True)
            listeners.append(socket.create_server(address, family=socket.AF_UNIX).detach())
        elif key == "ListenStream":
            host, port = address.split(":")
            listeners.append(socket.create_server((host, int(port))).detach())
    return listeners


def systemd_run(*arguments: str) -> None:
    assert arguments[:3] == ("--quiet", "--scope", "--property=TasksMax=infinity"), arguments
    os.execvp(arguments[3], arguments[3:])


def journalctl(*arguments: str) -> None:
    match arguments:
        case ["-u", service, "-n", count]:
            os.execvp("tail", ["tail", "-n", count, UNITS / f"{service}.log"])
    raise AssertionError(arguments)


# ---- The bucket and Prometheus -------------------------------------------------------------------


def rclone(*arguments: str) -> None:
    """Imitate rclone. A bucket is a directory on the machine that is the configured endpoint."""
    import configparser

    configuration = configparser.ConfigParser()
    if arguments[0] == "--config":
        _, os.environ["RCLONE_CONFIG"], *arguments = arguments
    arguments = tuple(each for each in arguments if each != "--s3-no-check-bucket")
    configuration.read_string(Path(os.environ["RCLONE_CONFIG"]).read_text())

    def located(path: str) -> str:
        remote, _, name = path.rpartition(":")
        if not remote:
            return path
        return f"{configuration[remote]['endpoint'].removeprefix('https://')}:/srv/{name}"

    match [arguments[0], *(located(each).rpartition(":")[::2] for each in arguments[1:])]:
        case ["mkdir", (host, bucket)]:
            _on(host, f"mkdir -p {bucket}")
        case ["lsf", (host, bucket)]:
            sys.stdout.buffer.write(_on(host, f"ls {bucket}"))
        case ["copy", ("", file), (host, bucket)]:
            # Upload atomically, as S3 does.
            upload = f"cat > /srv/$$ && mv /srv/$$ {bucket}/{Path(file).name}"
            _on(host, upload, Path(file).read_bytes())
        case ["copy", (host, bucket), ("", directory), ("", "--max-age"), ("", hours)]:
            young = f"find -type f -mmin -{60 * int(hours.removesuffix('h'))}"
            Path(directory).mkdir(exist_ok=True)
            files = _on(host, f"cd {bucket} && {young} | tar -c -T -")
            subprocess.run(["tar", "-x", "-C", directory], input=files, check=True)
        case ["copyto", (host, name), ("", file)]:
            content = _on(host, f"cat {shlex.quote(name)}")
            Path(file).parent.mkdir(parents=True, exist_ok=True)
            Path(file).write_bytes(content)
        case unknown:
            raise AssertionError(unknown)


def promtool(*arguments: str) -> None:
    """Answer a query for one metric by scraping now, with Prometheus' last loaded configuration."""
    import base64
    import ssl
    from urllib.request import Request, urlopen

    sys.path.append(str(SITE_PACKAGES))
    import yaml

    *command, metric = arguments
    assert command == ["query", "instant", "http://localhost:9090"], command
    user = pwd.getpwnam("prometheus")
    os.chdir("/run/prometheus")
    os.setgid(user.pw_gid)
    os.setuid(user.pw_uid)
    configuration = yaml.safe_load(Path("prometheus.yml").read_text())
    assert all(yaml.safe_load(Path(each).read_text()) for each in configuration["rule_files"])
    (job,) = configuration["scrape_configs"]
    password = Path(job["basic_auth"]["password_file"]).read_text().strip()
    login = base64.b64encode(f"{job['basic_auth']['username']}:{password}".encode()).decode()
    context = ssl.create_default_context(cafile=job["tls_config"]["ca_file"])
    for target in job["static_configs"][0]["targets"]:
        url, headers = f"{job['scheme']}://{target}/metrics", {"Authorization": f"Basic {login}"}
        with urlopen(Request(url, headers=headers), context=context) as reply:
            lines = reply.read().decode().splitlines()
        (value,) = (float(line.split()[1]) for line in lines if line.startswith(f"{metric} "))
        labels = f'instance="{target}", job="{job["job_name"]}"'
        sys.stdout.write(f"{metric}{{{labels}}} => {value:g} @[{time.time():.3f}]\n")


PARTS: Final[dict[str, Callable[..., None]]] = {
    "stand-ins": init,
    "apt-get": apt_get,
    PYTHON: python,
    "systemd-run": systemd_run,
    **{each.__name__: each for each in (journalctl, pip, promtool, rclone, scp, ssh, systemctl)},
}

if __name__ == "__main__":
    PARTS[Path(sys.argv[0]).name](*sys.argv[1:])
