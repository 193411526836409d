VERSION: str
COMPILER: str
MPIS: dict[str, str]
CUDA_COMPILER: str
