"""The user's key file, and what is derived from a job's key."""

import hashlib
import hmac
import stat
from concurrent.futures import ThreadPoolExecutor

import pytest

from pycoll.runtime.security import user_key
from pycoll.runtime.security.authority import Authority
from pycoll.runtime.security.key import Key, draw


@pytest.fixture(autouse=True)
def key_file(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    return tmp_path / "pycoll" / "secret"


def test_only_generated_keys_skip_scrypt():
    """Stored certificates and audit logs depend on both derivations."""

    def seed(secret):
        return Authority.of_secret(secret).key.private_bytes_raw()

    salt, digits = b"pycoll authority", "0123456789abcdef" * 2
    for secret in f"pycoll1_{digits}", draw().secret, user_key.read_secret():
        assert seed(secret) == hmac.digest(salt, secret.encode(), "sha256")
    for secret in digits, "pycoll1_hunter2", f"pycoll1_{digits}0":
        assert seed(secret) == hashlib.scrypt(secret.encode(), salt=salt, n=1 << 14, r=8, p=1, dklen=32)


def test_the_pre_shared_key_of_a_chosen_secret_is_slow_to_guess():
    slow = hashlib.scrypt(b"hunter2", salt=b"pycoll shared key", n=1 << 14, r=8, p=1, dklen=32)
    assert Key("hunter2").shared_key() == hmac.digest(slow, b"", "sha256")
    assert Key("hunter2").derived("token").shared_key() == hmac.digest(slow, b"token", "sha256")


def test_ranks_that_start_together_make_one_file(key_file):
    with ThreadPoolExecutor(8) as pool:
        assert set(pool.map(lambda _: user_key.read_secret(), range(8))) == {key_file.read_text().strip()}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_copied_file_is_read_and_hidden_from_other_users(key_file, encoding):
    key_file.parent.mkdir()
    key_file.write_bytes("0123456789abcdef \r\n".encode(encoding))
    key_file.chmod(0o644)
    assert user_key.read_secret() == "0123456789abcdef" and stat.S_IMODE(key_file.stat().st_mode) == 0o600


@pytest.mark.parametrize("cause", ["is empty", "cannot be made"])
def test_without_a_usable_file_the_key_is_random_and_the_refusal_says_why(key_file, cause, monkeypatch):
    monkeypatch.setattr(user_key, "_WRITE_SECONDS", 0)
    monkeypatch.setattr(user_key, "_last_error", "")
    if cause == "is empty":
        key_file.parent.mkdir()
    (key_file if cause == "is empty" else key_file.parent).write_text("\n")
    assert "" != user_key.user_secret() != user_key.user_secret()
    assert f"{key_file} {cause}" in user_key.keys_differ()
