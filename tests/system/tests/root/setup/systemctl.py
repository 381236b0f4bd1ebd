#!/usr/bin/env python3
"""Stands in for systemctl: runs the ExecStart of a unit as its User, and waits until it is ready. It has no sandbox."""
import os
import pathlib
import pwd
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time

verb, unit = (sys.argv + [""])[1:3]
pid_file = pathlib.Path("/run", unit + ".pid")
units = pathlib.Path("/etc/systemd/system")


def values(name, key):
    lines = (units / name).read_text().splitlines()
    return [word for line in lines if line.startswith(key + "=") for word in line.split("=", 1)[1].split()]


def runs():
    try:
        return b") Z " not in pathlib.Path("/proc", pid_file.read_text(), "stat").read_bytes()
    except OSError:
        return False


if verb == "enable":
    for target in values(unit, "WantedBy"):
        (units / f"{target}.wants").mkdir(exist_ok=True)
        (units / f"{target}.wants" / unit).touch()
if unit.endswith(".target"):
    services = [name for name in values(unit, "Before") if (units / name).exists()]
    for name in reversed(services):
        if verb in ("stop", "restart") and unit in values(name, "PartOf"):
            subprocess.run([sys.argv[0], "stop", name], check=True)
    for name in services:
        if verb in ("start", "restart") and (units / f"{unit}.wants" / name).exists():
            subprocess.run([sys.argv[0], "start", name], check=True)
    sys.exit(0)
if verb in ("stop", "restart") and runs():
    os.kill(int(pid_file.read_text()), signal.SIGTERM)
    while runs():
        time.sleep(0.02)
if verb in ("start", "restart") and not runs():
    lines = (units / unit).read_text().splitlines()
    keys = dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))
    user, state, log = pwd.getpwnam(keys["User"]), "/var/lib/" + keys["StateDirectory"], pathlib.Path("/run", unit + ".log")
    os.makedirs(state, exist_ok=True)
    shutil.chown(state, user.pw_uid, user.pw_gid)
    notices = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notices.bind("\0" + unit)
    notices.settimeout(0.1)
    variables = dict(word.replace("%S", "/var/lib").split("=", 1) for word in values(unit, "Environment"))
    for name in values(unit, "EnvironmentFile"):
        file = pathlib.Path(name.removeprefix("-"))
        # A leading "-" marks a file that may be missing.
        if file.exists() or not name.startswith("-"):
            assignments = [line for line in file.read_text().splitlines() if "=" in line and not line.startswith("#")]
            variables.update(line.split("=", 1) for line in assignments)
    service = subprocess.Popen(
        shlex.split(keys["ExecStart"].replace("%S", "/var/lib")), env={"NOTIFY_SOCKET": "@" + unit, **variables}, user=user.pw_uid,
        group=user.pw_gid, stdin=subprocess.DEVNULL, stdout=log.open("a"), stderr=subprocess.STDOUT, start_new_session=True)
    pid_file.write_text(str(service.pid))
    while service.poll() is None:
        try:
            if b"READY=1" in notices.recv(4096):
                sys.exit(0)
        except TimeoutError:
            pass
    sys.exit(log.read_text().splitlines()[-1])
