"""Chooses the environment variables that `pycoll run` sets for the ranks, and those that it forwards to other hosts."""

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
_FORWARDED_PREFIXES = (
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
_HOST_SPECIFIC_VARIABLES = ("PYCOLL_ADDRESS", "PYCOLL_SITE", "CUDA_VISIBLE_DEVICES", "JAX_LOCAL_DEVICE_IDS")
_SECRET_NAME_PATTERN = re.compile("(KEY|TOKEN|SECRET|PASSWORD|PASSWD|CREDENTIAL)S?(_|$)|^PYCOLL_JOIN$")


@dataclass
class Variables:
    """The ranks' variables. Only `public` ones may appear in a command line, which all users of a machine can see."""

    public: dict[str, str]
    private: dict[str, str]


def variables_of(args: argparse.Namespace, *, elsewhere: bool) -> Variables:
    """Returns the environment variables to set for the ranks. Command-line options override inherited values.

    elsewhere: whether ranks run on other hosts, which inherit nothing, so that relevant variables must be forwarded.
    """
    named, given = _parse_env_options(args.env)
    chosen = {"PYTHONUNBUFFERED": "1"} | outputs_of(args)  # Python would write late into a pipe.
    # JAX's coordinator needs a port. Those of another host cannot be probed, so it gets one below the ephemeral range.
    chosen["PYCOLL_RUN_JAX_PORT"] = str(20000 + secrets.randbelow(12000) if elsewhere else free_port())
    if "PYTHONFAULTHANDLER" not in os.environ:  # A rank that crashes then shows its Python stack.
        chosen["PYTHONFAULTHANDLER"] = "1"
    if args.transport:
        chosen["PYCOLL_TRANSPORT"] = args.transport
    chosen |= _gloo_variables(args)
    if args.keep_nccl:
        chosen["PYCOLL_KEEP_NCCL"] = "1"
    if args.replace_jax:
        chosen["PYCOLL_REPLACE_JAX"] = "1"
    if args.codec:
        chosen["PYCOLL_CODEC"] = args.codec
    if args.sync_every:
        chosen["PYCOLL_SYNC_EVERY"] = str(args.sync_every)
    if args.secure:
        chosen["PYCOLL_SECURE"] = "1"
    if args.timeout is not None:
        chosen["PYCOLL_TIMEOUT"] = f"{args.timeout:g}"
    chosen |= given
    env = {
        name: value for name, value in os.environ.items() if name in named or (elsewhere and _is_forwarded(name))
    } | chosen
    private = {
        name: env.pop(name) for name in list(env) if _SECRET_NAME_PATTERN.search(name) or name in named - chosen.keys()
    }
    return Variables(env, private | {"PYCOLL_RUN_KEY": draw().secret})


def sites_of(hosts: Iterable[Host]) -> str:
    """Returns the value of PYCOLL_SITES, which lists each site's hosts, such as "a,b/c,d".

    It is for ranks that mpirun starts: they all get the same variables, so each cannot be given its own PYCOLL_SITE.
    """
    sites: dict[str, dict[str, None]] = {}
    for host in hosts:
        if host.site:
            sites.setdefault(host.site, {})[socket.gethostname() if is_local(host) else host.address] = None
    warn_of_case(frozenset(sites))
    return "/".join(",".join(names) for names in sites.values())


def makes_secure(settings: list[str]) -> bool:
    """Returns whether these values of --env make the job secure."""
    return bool(secured_by(_parse_env_options(settings)[1]))


def ranks_encrypt(args: argparse.Namespace) -> bool:
    """Returns whether the ranks encrypt between machines, which they do unless the user has opted out."""
    return args.secure or not allows_plaintext(os.environ | _parse_env_options(args.env)[1])


def ranks_keep_gloo(args: argparse.Namespace) -> bool:
    """Returns whether an option or an inherited variable tells the ranks to keep Gloo."""
    return args.keep_gloo or keeps_gloo(os.environ | _gloo_variables(args) | _parse_env_options(args.env)[1])


def transport_of(args: argparse.Namespace) -> str:
    """Returns PYCOLL_TRANSPORT as the ranks will have it, in lower case."""
    name = "PYCOLL_TRANSPORT"
    return _parse_env_options(args.env)[1].get(name, args.transport or os.environ.get(name, "")).strip().lower()


def adopt(sent: Mapping[str, str]) -> dict[str, str]:
    """Adds the variables that the launcher sent to this process's environment, and returns them as they were set.

    In PATH and LD_LIBRARY_PATH, the launcher's folders come before this host's own.
    """
    env = dict(sent)
    for name in env.keys() & os.environ.keys() & {*_SEARCH_PATHS}:
        folders = [folder for path in (env[name], os.environ[name]) if path for folder in path.split(os.pathsep)]
        env[name] = os.pathsep.join(dict.fromkeys(folders))
    os.environ.update(env)
    return env


def _gloo_variables(args: argparse.Namespace) -> dict[str, str]:
    return {"PYCOLL_REPLACE_GLOO": "0" if args.keep_gloo else "1"} if args.keep_gloo or args.replace_gloo else {}


def _is_forwarded(name: str) -> bool:
    is_setting = name.startswith(_FORWARDED_PREFIXES) and not name.startswith("PYCOLL_RUN_")
    return name in _SEARCH_PATHS or (is_setting and name not in _HOST_SPECIFIC_VARIABLES)


def _parse_env_options(settings: list[str]) -> tuple[set[str], dict[str, str]]:
    """Splits the values of --env into bare names, and names with values."""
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
