"""The Source base class, rank-local records, and the files and splits that the ranks divide among themselves."""

import contextlib
import glob
import io
import lzma
import os
import re
import zipfile
import zlib
from collections.abc import Iterable, Iterator
from compression import zstd
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import PurePosixPath
from posixpath import basename, dirname
from typing import Any

from ...errors import Error, InvalidArgument

Urls = str | os.PathLike[str] | Iterable[str | os.PathLike[str]]
#: For each file suffix, fsspec's name of the compression, and the package that it needs if Python lacks it.
_COMPRESSION_BY_SUFFIX = {
    ".gz": ("gzip", ""),
    ".tgz": ("gzip", ""),
    ".bz2": ("bz2", ""),
    ".xz": ("xz", ""),
    ".lzma": ("lzma", ""),
    ".zip": ("zip", ""),
    ".zst": ("zstd", ""),
    ".lz4": ("lz4", "lz4"),
}
#: Hidden names, and what Hadoop, Spark, Parquet's writers and Python put beside the data.
_NON_DATA_NAME = re.compile(
    r"\..*|_(SUCCESS|temporary|(common_|spark_)?metadata|delta_log|(started|committed)_(vacuum)?\d+)|__pycache__", re.S
)


@dataclass(frozen=True)
class Split:
    """A part of a file that one rank reads: a range of bytes, or of row groups."""

    url: str
    begin: int
    end: int
    position: int = 0  # the offset of its first byte, counted over all files
    nbytes: int = 0
    path: str = ""  # of the file, in the file system of `root`
    root: str = ""  # the URL that was asked for

    def part(self, begin: int, end: int, position: int, nbytes: int) -> Split:
        return Split(self.url, begin, end, position, nbytes, self.path, self.root)


class Source:
    """The input of a job. `splits` is called only on rank 0, `read` on the rank to which a split is assigned.

    Attributes:
        kind: the source's name in messages, such as "csv".
        files: the input files, or None if each rank supplies its own records.
    """

    kind = "records"
    files: Files | None = None

    def splits(self) -> list[Split]:
        """Returns all splits, in order."""
        raise NotImplementedError

    def read(self, split: Split, block: int, most: int) -> Iterator[Iterable[Any]]:
        """Yields the split's records in batches of about `block` input bytes.

        Raises InvalidArgument for a record of more than `most` bytes.
        """
        raise NotImplementedError


class Records(Source):
    def __init__(self, iterable: Iterable[Any]) -> None:
        self.iterable = iterable

    def read(self, split: Split, block: int, most: int) -> Iterator[Iterable[Any]]:
        yield self.iterable


def records(iterable: Iterable[Any]) -> Source:
    """Returns a source of rank-local records: each rank passes its own iterable, such as the Result of another job."""
    return Records(iterable)


class Files:
    """A job's input files, on any file system that fsspec supports.

    Args:
        urls: paths or URLs of files or folders, or patterns with *.
        options: fsspec's storage options for the file systems.
    """

    def __init__(self, urls: Urls, options: dict[str, Any] | None) -> None:
        self._urls = [urls] if isinstance(urls, (str, os.PathLike)) else list(urls)
        self._options = options
        self._systems: dict[str, tuple[Any, str]] = {}  # by URL; an archive stays open while its system lives

    def splits(self) -> list[Split]:
        """Returns each file as one split, in order."""
        splits: list[Split] = []
        for named in self._urls:
            url = os.fspath(named)
            system, path = self._system(url)
            chain = "::" + url.partition("::")[2] if "::" in url else ""
            found = _list_files(system, path)
            if not found:
                raise InvalidArgument(f"mapreduce: {url!r} matches no file")
            splits += [
                Split(system.unstrip_protocol(name) + chain, 0, nbytes, 0, nbytes, name, url) for name, nbytes in found
            ]
        if not splits:
            raise InvalidArgument("mapreduce: got no files to read")
        for split in splits:
            compression(split.url)
        return splits

    def open(self, split: Split) -> Any:
        """Opens the split's file in binary mode, without decompressing it."""
        system, _ = self._system(split.root)
        return system.open(split.path, "rb")

    @contextlib.contextmanager
    def open_plain(self, split: Split) -> Iterator[io.BufferedReader]:
        """Opens the split's file in binary mode, and decompresses it if its name says that it is compressed.

        Raises Error that names the file, if it cannot be read, or is not what its name says.
        """
        try:
            with self.open(split) as file, io.BufferedReader(_decompressed(file, split.url)) as plain:
                yield plain
        except (OSError, EOFError, zlib.error, lzma.LZMAError, zstd.ZstdError, zipfile.BadZipFile) as error:
            raise Error(f"mapreduce: cannot read {split.url}: {error}") from error

    def check_outside(self, splits: list[Split], folder: str, options: dict[str, Any] | None) -> None:
        """Raises InvalidArgument if one of the files lies in `folder`, where a job writes."""
        system, path = file_system(folder, options)
        begin = _real_path(system, path).rstrip("/") + "/"
        for split in splits:
            input_system, _ = self._system(split.root)
            if type(input_system) is type(system) and _real_path(input_system, split.path).startswith(begin):
                raise InvalidArgument(f"mapreduce: the input {split.url} is inside output={folder!r}")

    def _system(self, url: str) -> tuple[Any, str]:
        if url not in self._systems:
            self._systems[url] = file_system(url, self._options)
        return self._systems[url]


def file_system(url: str, options: dict[str, Any] | None) -> tuple[Any, str]:
    """Returns the file system of a URL, and the path in it."""
    try:
        from fsspec.core import url_to_fs
    except ImportError:
        raise InvalidArgument("mapreduce: files need fsspec: pip install fsspec") from None
    # fsspec does not know this end of a name.
    packed = {"tar": {"compression": "gzip"}} if url.startswith("tar://") and url.lower().endswith(".tgz") else {}
    return url_to_fs(url, **packed | (options or {}))


def _list_files(system: Any, path: str) -> list[tuple[str, int]]:
    """Returns the name and size of each file in `path`, which is a file, a folder or a glob pattern.

    Raises InvalidArgument if a pattern matches a folder but none of the files in it, which would be silently left out.
    """
    parts = PurePosixPath(path).parts
    if glob.has_magic(path) and not system.exists(path):
        found, given = _glob(system, path), next(place for place, part in enumerate(parts) if glob.has_magic(part))
    elif system.isdir(path):
        found, given = system.find(path, detail=True), len(parts)
    elif system.exists(path):
        return [(path, int(system.size(path)))]
    else:
        return []

    def is_wanted(part: str) -> bool:
        """Returns False for a hidden or marker name, unless the pattern spells out its first character, as .* does."""
        return not _NON_DATA_NAME.fullmatch(part) or any(
            p[0] == part[0] and fnmatchcase(part, p) for p in parts[given:]
        )

    entries = {
        name: info if info and not info.get("islink") else system.info(name)  # A listing lacks a link's target.
        for name, info in sorted(found.items())
        if all(map(is_wanted, PurePosixPath(name).parts[given:]))
    }
    files = [(name, int(info["size"])) for name, info in entries.items() if info["type"] == "file"]
    folders = [name for name, info in entries.items() if info["type"] == "directory"]
    read = {parent for name, _ in files for parent in PurePosixPath(name).parents} if folders else set()
    for folder in folders:
        if PurePosixPath(folder) not in read and _list_files(system, folder):
            raise InvalidArgument(
                f"mapreduce: {path!r} would leave out the files in the folder {folder!r}; wanted ** to read folders "
                "too, a pattern that matches only files, or a list of names"
            )
    if "**" in path:  # Links may lead it into a folder twice.
        files = sorted(
            {(_real_path(system, dirname(name)), basename(name)): (name, size) for name, size in files}.values()
        )
    return files


def _glob(system: Any, pattern: str) -> dict[str, dict[str, Any]]:
    """Returns a pattern's matches with their listing details.

    Unlike fsspec's glob, it follows local links to folders.
    """
    from fsspec.implementations.local import LocalFileSystem

    if isinstance(system, LocalFileSystem):
        return {name: {} for name in glob.glob(pattern, recursive=True)}  # noqa: PTH207
    return system.glob(pattern, detail=True)


def compression(url: str) -> str | None:
    """Returns fsspec's name for a file's compression, by its suffix, or None for an uncompressed file.

    Raises InvalidArgument if the package that decompresses it is missing.
    """
    known = _COMPRESSION_BY_SUFFIX.get(PurePosixPath(url.partition("::")[0]).suffix.lower())
    if not known:
        return None
    codec, package = known
    from fsspec.compression import compr

    if codec not in compr:
        raise InvalidArgument(
            f"mapreduce: {url} is compressed with {codec}, which needs the package {package or codec}"
        )
    return codec


def _decompressed(file: Any, url: str) -> Any:
    codec = compression(url)
    if not codec:
        return file
    from fsspec.compression import compr

    if codec == "zip":
        return _only_member(file, url)
    return compr[codec](file, mode="rb")


def _only_member(file: Any, url: str) -> Any:
    archive = zipfile.ZipFile(file)
    names = [name for name in archive.namelist() if not name.endswith("/")]
    if len(names) > 1:  # macOS adds files of its own
        names = [name for name in names if not name.startswith("__MACOSX/") and not name.endswith(".DS_Store")]
    if len(names) != 1:
        pattern = "**" if any("/" in name for name in names) else "*"
        raise InvalidArgument(f"mapreduce: {url} has {len(names)} files, wanted one; name them: zip://{pattern}::{url}")
    try:
        return archive.open(names[0])
    except RuntimeError as error:  # it is encrypted, or packed by a method that Python lacks
        raise OSError(str(error)) from None


def _real_path(system: Any, path: str) -> str:
    """Returns a file's canonical path, with local symbolic links resolved."""
    from fsspec.implementations.local import LocalFileSystem

    return os.path.realpath(path) if isinstance(system, LocalFileSystem) else path


def share(splits: list[Split], ranks: int) -> list[list[Split]]:
    """Divides the splits among the ranks. Each rank gets consecutive splits, with about the same total bytes."""
    total = sum(split.nbytes for split in splits) or 1
    shares: list[list[Split]] = [[] for _ in range(ranks)]
    before = 0
    for split in splits:
        middle = before + split.nbytes / 2
        before += split.nbytes
        shares[min(int(ranks * middle / total), ranks - 1)].append(split)
    return shares


__all__ = ["Source", "records"]
