"""What the ranks' environment has beyond ours, and what of ours travels to other hosts."""

import argparse
import os
import re
import secrets
import socket
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from _pycoll_startup.state import allows_plaintext, keeps_gloo, secured_by

from ...runtime.control.sockets import free_port
from ...runtime.environment.hostlist import Host, is_local
from ...runtime.environment.sites import warn_of_case
from ...runtime.security.key import draw
from ..error import CommandError
from .outputs import outputs_of

_SEARCH_PATHS = ("PATH", "LD_LIBRARY_PATH")
_PREFIXES = (
    "PYCOLL_",
    "PYTHON",
    "OMP_",
    "MKL_",
    "OPENBLAS_",
    "TORCH_",
    "PYTORCH_",
    "NCCL_",
    "GLOO_",
    "CUDA_",
    "CUBLAS_",
    "JAX_",
    "XLA_",
    "KERAS_",
)
_OF_THIS_HOST = ("PYCOLL_ADDRESS", "PYCOLL_SITE", "CUDA_VISIBLE_DEVICES", "JAX_LOCAL_DEVICE_IDS")
_SECRET = re.compile("(KEY|TOKEN|SECRET|PASSWORD|PASSWD|CREDENTIAL)S?(_|$)|^PYCOLL_JOIN$")


@dataclass
class Variables:
    """public: may stand in a command line, which everybody on a machine sees. private: may not."""

    public: dict[str, str]
    private: dict[str, str]


def variables_of(args: argparse.Namespace, *, elsewhere: bool) -> Variables:
    """Options win over what is inherited. elsewhere: ranks are on other hosts, which inherit nothing."""
    named, given = _settings(args.env)
    chosen = {"PYTHONUNBUFFERED": "1"} | outputs_of(args)  # Python would write late into a pipe.
    # For JAX's coordinator. Another host's ports cannot be tried, so that gets one below those that systems assign.
    chosen["PYCOLL_RUN_JAX_PORT"] = str(20000 + secrets.randbelow(12000) if elsewhere else free_port())
    if "PYTHONFAULTHANDLER" not in os.environ:  # A rank that crashes then shows its Python stack.
        chosen["PYTHONFAULTHANDLER"] = "1"
    if args.transport:
        chosen["PYCOLL_TRANSPORT"] = args.transport
    chosen |= _of_gloo(args)
    if args.replace_jax:
        chosen["PYCOLL_REPLACE_JAX"] = "1"
    if args.codec:
        chosen["PYCOLL_CODEC"] = args.codec
    if args.secure:
        chosen["PYCOLL_SECURE"] = "1"
    if args.timeout is not None:
        chosen["PYCOLL_TIMEOUT"] = f"{args.timeout:g}"
    chosen |= given
    env = {
        name: value for name, value in os.environ.items() if name in named or (elsewhere and _travels(name))
    } | chosen
    private = {name: env.pop(name) for name in list(env) if _SECRET.search(name) or name in named - chosen.keys()}
    return Variables(env, private | {"PYCOLL_RUN_KEY": draw().secret})


def sites_of(hosts: Iterable[Host]) -> str:
    """PYCOLL_SITES for the ranks that mpirun starts, which all get the same variables."""
    sites: dict[str, dict[str, None]] = {}
    for host in hosts:
        if host.site:
            sites.setdefault(host.site, {})[socket.gethostname() if is_local(host) else host.address] = None
    warn_of_case(frozenset(sites))
    return "/".join(",".join(names) for names in sites.values())


def makes_secure(settings: list[str]) -> bool:
    """Whether these values of --env do."""
    return bool(secured_by(_settings(settings)[1]))


def ranks_encrypt(args: argparse.Namespace) -> bool:
    """Between machines: unless the user has opted out."""
    return args.secure or not allows_plaintext(os.environ | _settings(args.env)[1])


def ranks_keep_gloo(args: argparse.Namespace) -> bool:
    """Whether an option or an inherited variable asks for that."""
    return args.keep_gloo or keeps_gloo(os.environ | _of_gloo(args) | _settings(args.env)[1])


def transport_of(args: argparse.Namespace) -> str:
    """PYCOLL_TRANSPORT as the ranks will have it, in lower case."""
    name = "PYCOLL_TRANSPORT"
    return _settings(args.env)[1].get(name, args.transport or os.environ.get(name, "")).strip().lower()


def adopt(sent: Mapping[str, str]) -> dict[str, str]:
    """On a host: makes what the launcher has sent our own, and returns it. Its search paths come before this host's."""
    env = dict(sent)
    for name in env.keys() & os.environ.keys() & {*_SEARCH_PATHS}:
        folders = [folder for path in (env[name], os.environ[name]) if path for folder in path.split(os.pathsep)]
        env[name] = os.pathsep.join(dict.fromkeys(folders))
    os.environ.update(env)
    return env


def _of_gloo(args: argparse.Namespace) -> dict[str, str]:
    return {"PYCOLL_REPLACE_GLOO": "0" if args.keep_gloo else "1"} if args.keep_gloo or args.replace_gloo else {}


def _travels(name: str) -> bool:
    is_setting = name.startswith(_PREFIXES) and not name.startswith("PYCOLL_RUN_")
    return name in _SEARCH_PATHS or (is_setting and name not in _OF_THIS_HOST)


def _settings(settings: list[str]) -> tuple[set[str], dict[str, str]]:
    """Of --env: the names that stand alone, and those with values."""
    named, given = set(), {}
    for setting in settings:
        name, equals, value = setting.partition("=")
        if not name or name.startswith("-"):
            raise CommandError(f"--env {setting}: wanted NAME or NAME=VALUE, and a name that does not begin with -")
        if equals:
            given[name] = value
        elif name in os.environ:
            named.add(name)
        else:
            raise CommandError(f"--env {name}: not set here; give it as {name}=VALUE")
    return named, given
