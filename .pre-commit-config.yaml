# The same tools as `make lint`, from .venv, on the files of the commit. Once: pip install pre-commit && pre-commit install
repos:
  - repo: local
    hooks:
      - id: ruff
        name: ruff check
        entry: .venv/bin/ruff check --fix
        language: system
        types_or: [python, pyi]
      - id: ruff-format
        name: ruff format
        entry: .venv/bin/ruff format
        language: system
        types_or: [python, pyi]
      - id: clang-format
        name: clang-format
        entry: .venv/bin/clang-format -i
        language: system
        files: \.(h|cc|cu)$
      - id: mypy
        name: mypy
        entry: .venv/bin/mypy
        language: system
        files: ^(pycoll|_pycoll_startup)/.*\.pyi?$
        pass_filenames: false
      - id: layers
        name: include rules
        entry: .venv/bin/python tools/check_layers.py
        language: system
        files: ^csrc/
        pass_filenames: false
      - id: import-linter
        name: layers of the package
        entry: .venv/bin/lint-imports --no-cache
        language: system
        files: ^pycoll/
        pass_filenames: false
      - id: python-rules
        name: cycles, sockets and pickles
        entry: .venv/bin/python tools/check_python_layers.py
        language: system
        files: ^pycoll/
        pass_filenames: false
      - id: stubs
        name: stubs and docstrings
        entry: .venv/bin/python tools/check_stubs.py
        language: system
        files: ^(pycoll|csrc/bind)/
        pass_filenames: false
