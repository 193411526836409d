"""What base/migrations.py does beyond the stored samples, which test_released_samples.py loads."""

import sys

from support.launch import check_command


def test_old_pickles_need_no_import_and_no_torch():
    program = """
import pickle, sys
assert pickle.loads(b"cpycoll.powersgd\\nPowerSGD\\n.") is sys.modules["pycoll"].PowerSGD
assert pickle.loads(b"cpycoll.schedule\\nWarmup\\n.") is sys.modules["pycoll"].Warmup
assert "torch" not in sys.modules
"""
    check_command([sys.executable, "-c", program], 120)
