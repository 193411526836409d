// Compresses a file with pycoll's lossless coder and with libraries, on one core. bench/run.py lossless_coders runs it.
//
//     lossless_coders FILE ELEMENT_BYTES ROUNDS
//
// Each output line has a coder's name, its ratio, and its median GB/s for compression and for decompression.
#include <blosc.h>
#include <lz4.h>
#include <zstd.h>

#include <algorithm>
#include <cstdio>
#include <ctime>
#include <filesystem>
#include <fstream>
#include <functional>
#include <string>
#include <vector>

#include "kernels/lossless_plane.h"

namespace {

namespace lossless = pycoll::kernels::lossless;
constexpr size_t kChunk = 256 << 10;  // The libraries do better on TCP's longest chunk than on a single block.

struct Coder {
  std::string name;
  std::function<size_t(const char* in, char* out)> compress;
  std::function<void(const char* in, size_t bytes, char* out)> decompress;
  size_t bytes = 0;
  std::vector<double> compressing{}, decompressing{};
};

Coder own() {
  return {"pycoll",
          [](const char* in, char* out) {
            const size_t bytes = lossless::compress(as_bytes(std::span(in, kChunk)), reinterpret_cast<std::byte*>(out));
            return bytes ? bytes : size_t(std::copy_n(in, kChunk, out) - out);
          },
          [](const char* in, size_t bytes, char* out) {
            if (bytes == kChunk) return void(std::copy_n(in, kChunk, out));
            if (!lossless::decompress(as_bytes(std::span(in, bytes)), as_writable_bytes(std::span(out, kChunk))))
              std::abort();
          }};
}

// The library codes each plane by itself, behind pycoll's vectorized shuffle, and computes no checksum.
Coder on_planes(std::string name, size_t width, auto compress, auto decompress) {
  static char room[kChunk];
  static size_t sizes[8];
  const size_t count = kChunk / width, groups = count / lossless::kGroup;
  std::vector<uint8_t*> planes;
  for (size_t i = 0; i < width; ++i) planes.push_back(reinterpret_cast<uint8_t*>(room) + i * count);
  return {std::move(name),
          [=](const char* in, char* out) {
            lossless::table().split(reinterpret_cast<const uint8_t*>(in), width, groups, planes.data());
            size_t bytes = 0;
            for (size_t i = 0; i < width; ++i)
              bytes += sizes[i] = size_t(compress(room + i * count, count, out + bytes));
            return bytes;
          },
          [=](const char* in, size_t, char* out) {
            for (size_t i = 0; i < width; in += sizes[i++]) decompress(in, sizes[i], room + i * count, count);
            lossless::table().merge(planes.data(), width, groups, reinterpret_cast<uint8_t*>(out));
          }};
}

Coder zstd(size_t width) {
  static ZSTD_CCtx* const writer = ZSTD_createCCtx();
  static ZSTD_DCtx* const reader = ZSTD_createDCtx();
  return on_planes(
      "zstd " ZSTD_VERSION_STRING ", level 1, planes", width,
      [](const char* in, size_t n, char* out) { return ZSTD_compressCCtx(writer, out, 2 * n, in, n, 1); },
      [](const char* in, size_t bytes, char* out, size_t n) { ZSTD_decompressDCtx(reader, out, n, in, bytes); });
}

Coder lz4(size_t width) {
  return on_planes(
      "LZ4 " LZ4_VERSION_STRING ", planes", width,
      [](const char* in, size_t n, char* out) { return LZ4_compress_default(in, out, int(n), int(2 * n)); },
      [](const char* in, size_t bytes, char* out, size_t n) { LZ4_decompress_safe(in, out, int(bytes), int(n)); });
}

Coder blosc(size_t width, int shuffle, const char* codec, int level) {
  const std::string filter = shuffle == BLOSC_SHUFFLE ? "shuffle, " : "bitshuffle, ";
  return {"Blosc " BLOSC_VERSION_STRING ", " + filter + codec + ", level " + std::to_string(level),
          [=](const char* in, char* out) {
            return size_t(blosc_compress_ctx(level, shuffle, width, kChunk, in, out, 2 * kChunk, codec, 0, 1));
          },
          [](const char* in, size_t, char* out) { blosc_decompress_ctx(in, out, kChunk, 1); }};
}

double cpu_seconds() {
  timespec now;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return double(now.tv_sec) + 1e-9 * double(now.tv_nsec);
}

// False if a chunk does not come back the same.
bool measure(Coder& coder, const std::vector<char>& data) {
  std::vector<char> coded(2 * kChunk), back(kChunk);
  double &compressing = coder.compressing.emplace_back(), &decompressing = coder.decompressing.emplace_back();
  coder.bytes = 0;
  for (size_t at = 0; at < data.size(); at += kChunk) {
    const double begin = cpu_seconds();
    const size_t bytes = coder.compress(&data[at], coded.data());
    const double middle = cpu_seconds();
    coder.decompress(coded.data(), bytes, back.data());
    decompressing += cpu_seconds() - middle;
    compressing += middle - begin;
    coder.bytes += bytes;
    if (!std::equal(back.begin(), back.end(), &data[at])) return false;
  }
  return true;
}

double median(std::vector<double> values) {
  std::ranges::sort(values);
  return values[values.size() / 2];
}

}  // namespace

int main(int argc, char** argv) {
  if (argc != 4) return std::fputs("usage: lossless_coders FILE ELEMENT_BYTES ROUNDS\n", stderr), 2;
  std::vector<char> data(std::filesystem::file_size(argv[1]) / kChunk * kChunk);
  std::ifstream(argv[1], std::ios::binary).read(data.data(), std::ssize(data));
  const size_t width = std::stoul(argv[2]);
  std::vector<Coder> coders{own(), zstd(width), lz4(width), blosc(width, BLOSC_BITSHUFFLE, "lz4", 5),
                            blosc(width, BLOSC_SHUFFLE, "zstd", 1)};
  for (int round = 0; round < std::stoi(argv[3]); ++round)
    for (Coder& coder : coders)
      if (!measure(coder, data)) return std::fprintf(stderr, "%s changed the data\n", coder.name.c_str()), 1;
  const double bytes = double(data.size());
  for (const Coder& coder : coders)
    std::printf("%s\t%.4f\t%.3f\t%.3f\n", coder.name.c_str(), bytes / double(coder.bytes),
                bytes * 1e-9 / median(coder.compressing), bytes * 1e-9 / median(coder.decompressing));
}
