"""What the stand-in for CUDA believes and pycoll relies on, each with an experiment that runs on a GPU as well."""
