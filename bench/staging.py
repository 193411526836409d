import runpy

runpy.run_module("gpu.mock_staging")
