VERSION: str
COMPILER: str
MPIS: dict[str, str]
CUDA_COMPILER: str
CUDA_CODES: str
WHY_NO_CUDA: str
