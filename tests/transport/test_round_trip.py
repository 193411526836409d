"""The round trip is known on kernels whose TCP_INFO tells less than Linux's. A preloaded library hides the rest."""

import os
import shutil
import subprocess
import sys

import pytest
from support.waiting import DEADLINE, NEVER

LIBRARY = """
#include <linux/tcp.h>
#include <netinet/in.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
int getsockopt(int fd, int level, int name, void* value, socklen_t* bytes) {
  if (level != IPPROTO_TCP || name != TCP_INFO) return syscall(SYS_getsockopt, fd, level, name, value, bytes);
  static unsigned queueing;
  memset(value, 0, *bytes);
  ((struct tcp_info*)value)->tcpi_rtt = SMOOTHED;
  return 0;
}
"""
PROGRAM = f"""
from pycoll import _core
links = [_core.TcpLink(bytes(32), rank, 2, ({NEVER}, {NEVER}), ["127.0.0.1"]) for rank in range(2)]
for link in links:
    link.lingers = False
    link.connect([("here", ["127.0.0.1"], each.port, [], [], b"", []) for each in links], [])
assert not any(link.await_joined({DEADLINE}) for link in links)
print(max(link.round_trip for link in links))
print(max(link.round_trip for link in links))
"""


@pytest.mark.skipif(not shutil.which("cc"), reason="it needs a C compiler")
@pytest.mark.parametrize(("smoothed", "least"), [("40000 + 1000 * queueing++", 0.04), ("0", 1e-9)])
def test_it_is_known_without_the_kernels_minimum_and_does_not_grow_with_a_queue(smoothed, least, tmp_path):
    library = tmp_path / "less.so"
    build = ["cc", "-shared", "-fPIC", f"-DSMOOTHED={smoothed}", "-xc", "-", "-o", library]
    subprocess.run(build, input=LIBRARY, text=True, check=True, timeout=DEADLINE)
    preloaded = os.environ | {"LD_PRELOAD": f"{os.environ.get('LD_PRELOAD', '')} {library}"}
    printed = subprocess.check_output([sys.executable, "-c", PROGRAM], env=preloaded, timeout=DEADLINE)
    first, second = map(float, printed.split())
    assert first == second >= least
