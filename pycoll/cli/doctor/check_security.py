"""`pycoll doctor`: whether a job that is started from this environment would use plaintext."""

import os

from _pycoll_startup.state import allows_plaintext

from ...errors import Error
from ...runtime.environment import variables
from ...runtime.environment.job_key import GENERATE_SECRET, is_secure, is_short
from ...runtime.security.user_key import key_file, read_secret
from .check import Check, as_root, fail, ok, warn

_CHECK_NAME = "encryption"


def encryption(*, between_hosts: bool) -> Check:
    try:
        if is_secure() or not allows_plaintext():
            return _check_tls()
    except Error as error:
        fix = as_root("apt-get install libssl3") if "libssl" in str(error) else "pycoll keys --help"
        return fail(_CHECK_NAME, str(error).partition(": ")[2], fix)
    if is_short(os.environ.get("PYCOLL_SECRET", "")):
        return warn(_CHECK_NAME, "traffic between hosts is plaintext, and PYCOLL_SECRET is too short", GENERATE_SECRET)
    if between_hosts:
        return warn(_CHECK_NAME, "traffic between these hosts would be plaintext", "unset PYCOLL_SECURE")
    return ok(_CHECK_NAME, "off: PYCOLL_SECURE allows plaintext between hosts")


def _check_tls() -> Check:
    from ...runtime.security.openssl import openssl_version
    from ...runtime.security.rank_guard import Sources, guard_of_caller  # It imports cryptography.

    found = f"TLS 1.3 by {openssl_version()}"
    if folder := variables.path("PYCOLL_IDENTITY"):
        guard = guard_of_caller("doctor", Sources("", folder, variables.path("PYCOLL_POLICY")))
        if objection := guard.objection():
            return fail(_CHECK_NAME, objection, f"pycoll keys sign {folder} --ca FOLDER --role member")
        return ok(_CHECK_NAME, f"{found}, as {guard.identity}")
    if not (secret := os.environ.get("PYCOLL_SECRET")):
        return _check_key_file(found)
    if is_short(secret):
        return warn(
            _CHECK_NAME, f"{found}, with a secret of {len(secret)} characters, which is too short", GENERATE_SECRET
        )
    return ok(_CHECK_NAME, f"{found}, with PYCOLL_SECRET")


def _check_key_file(found: str) -> Check:
    try:
        secret = read_secret()
    except Error as error:
        return warn(_CHECK_NAME, f"{found}, but {str(error).partition(': ')[2]}", GENERATE_SECRET)
    if is_short(secret):
        return warn(_CHECK_NAME, f"{found}, but the key in {key_file()} is too short", f"rm {key_file()}")
    return ok(_CHECK_NAME, f"{found}, with the key of `pycoll run` or of {key_file()}")
