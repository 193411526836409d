// _records: the records of MapReduce, for pycoll/mapreduce.
#include <pybind11/numpy.h>
#include <pybind11/stl.h>

#include <functional>

#include "bind/borrow.h"
#include "bind/errors.h"
#include "bind/periodic_check.h"
#include "bind/py_records.h"
#include "core/error.h"
#include "records/collector.h"
#include "records/merge.h"
#include "records/record_log.h"
#include "records/rows.h"

namespace pycoll::bind {
namespace py = pybind11;
using namespace records;

namespace {

using Object = const py::object&;

Fold parse_fold(const std::string& name) {
  constexpr std::string_view names[] = {"none", "sum", "min", "max", "set"};
  for (int i = 0; i < 5; ++i)
    if (names[i] == name) return Fold(i);
  throw InvalidArgument(concat("mapreduce: fold is \"", name, "\", wanted none, sum, min, max or set"));
}
Order parse_order(const std::string& name) {
  PYCOLL_CHECK(name == "hash" || name == "key", "mapreduce: order is \"", name, "\", wanted hash or key");
  return name == "hash" ? Order::hash : Order::key;
}

Folder make_folder(std::string path, bool encrypted) {
  return {std::move(path), encrypted ? Storage::encrypted : Storage::plain};
}

// Returns a key with its type in front, which is how samples are sent.
std::string with_type(const std::pair<std::string, uint8_t>& key) {
  return char(key.second) + key.first;
}
Key without_type(std::string_view key) {
  PYCOLL_CHECK(!key.empty() && uint8_t(key[0]) < kKeyTypes, "mapreduce: a bound is not a key");
  return {key.substr(1), KeyType(key[0])};
}

std::string_view text_of(const Borrowed& array) {
  const auto bytes = array.buffer().span();
  return {reinterpret_cast<const char*>(bytes.data()), bytes.size()};
}

// Runs `work` with the GIL released, whether it was held or not.
void unlocked(const std::function<void()>& work) {
  if (!PyGILState_Check()) return work();
  const py::gil_scoped_release released;
  work();
}

// A collector that remembers its fold, which decides how a value is read.
struct PyCollector : Collector {
  Fold fold;
  PyCollector(const std::string& fold, const std::string& order, size_t memory, const Folder& folder)
      : Collector{parse_fold(fold), parse_order(order), memory, folder, unlocked}, fold(parse_fold(fold)) {}

  void count(py::handle key) { add(key_from(key, key_room), Number::of(int64_t{1})); }
  void add_pair(py::handle key, py::handle value) {
    const Key k = key_from(key, key_room);
    if (folds_numbers(fold))
      add(k, number_from(value, k));
    else if (fold == Fold::set)
      add(k, id_from(value, k));
    else
      add(k, value_from(value, value_room));
  }

 private:
  std::string key_room, value_room;
};

void add_pairs(PyCollector& self, Object pairs, Object check, bool count) {
  PeriodicCheck periodic(check);
  for (const py::handle pair : py::iter(pairs)) {
    periodic.turn();
    PyObject* const p = pair.ptr();
    PYCOLL_CHECK(PyTuple_Check(p) && PyTuple_GET_SIZE(p) == 2, "mapreduce: map gave ", std::string(py::repr(pair)),
                 ", wanted pairs of key and value");
    if (count)
      self.count(PyTuple_GET_ITEM(p, 0));
    else
      self.add_pair(PyTuple_GET_ITEM(p, 0), PyTuple_GET_ITEM(p, 1));
  }
}

void add_words(PyCollector& self, Object text) {
  const Borrowed array(text, "mapreduce", Access::read);
  const py::gil_scoped_release unlocked;
  self.add_words(text_of(array));
}

void add_positions(PyCollector& self, Object text, uint64_t first) {
  const Borrowed array(text, "mapreduce", Access::read);
  const py::gil_scoped_release unlocked;
  self.add_positions(text_of(array), first);
}

py::array_t<uint64_t> bucket_bytes(const PyCollector& self) {
  const auto bytes = self.bucket_bytes();
  return py::array_t<uint64_t>(py::ssize_t(bytes.size()), bytes.data());
}

py::list sample(const PyCollector& self) {
  py::list samples;
  for (const auto& run : self.runs())
    for (const auto& key : run->sample()) samples.append(py::make_tuple(py::bytes(with_type(key)), run->interval()));
  return samples;
}

std::vector<Segments> between(const PyCollector& self, const std::optional<std::string>& from,
                              const std::optional<std::string>& to) {
  const Key lower = from ? without_type(*from) : Key{}, upper = to ? without_type(*to) : Key{};
  return self.between(from ? &lower : nullptr, to ? &upper : nullptr);
}

// A merge, and the reader of its rows.
struct PyMerge {
  Merge core;
  Rows rows{core};
  std::string key_bytes{};  // the bytes of `key`, the last one that pairs() returned
  KeyType key_type = KeyType::text;
  py::object key{};

  // Returns the same object for equal keys, so that Python finds them equal too, although NaN is not equal to itself.
  py::object key_of(const Record& record) {
    if (!key || record.key != Key{key_bytes, key_type}) {
      key_bytes = record.key.bytes;
      key_type = record.key.type;
      key = key_to(record.key);
    }
    return key;
  }
};

std::unique_ptr<PyMerge> make_merge(const std::string& fold, const std::string& order, std::vector<Segments> sources,
                                    size_t buffer) {
  return std::unique_ptr<PyMerge>(
      new PyMerge{.core = Merge(parse_fold(fold), parse_order(order), std::move(sources), buffer)});
}

size_t fill(PyMerge& self, Object to) {
  const Borrowed array(to, "mapreduce", Access::write);
  const auto room = array.buffer().span();
  const py::gil_scoped_release unlocked;
  return self.core.fill(reinterpret_cast<char*>(room.data()), room.size());
}

py::list pairs(PyMerge& self, size_t most) {
  py::list result;
  size_t bytes = 0;
  for (Record record; bytes < most && self.rows.next(record);
       bytes += 64 + record.key.bytes.size() + record.value.size())
    result.append(py::make_tuple(self.key_of(record), value_to(record.value)));
  return result;
}

py::bytes lines(PyMerge& self, size_t most) {
  std::string text;
  {
    const py::gil_scoped_release unlocked;
    text = self.rows.lines(most);
  }
  return py::bytes(text);
}

// Moves a C++ vector into a NumPy array that owns it.
template <class T>
py::array_t<T> array_of(std::vector<T>&& values) {
  auto* const owned = new std::vector<T>(std::move(values));
  return py::array_t<T>(py::ssize_t(owned->size()), owned->data(),
                        py::capsule(owned, [](void* p) { delete static_cast<std::vector<T>*>(p); }));
}

py::object columns(PyMerge& self, size_t most, bool as_real) {
  Columns c;
  {
    const py::gil_scoped_release unlocked;
    c = self.rows.columns(most, as_real);
  }
  if (c.key_ends.empty()) return py::none();
  py::dict result;
  result["key_type"] = name_of(c.key_type);
  result["kind"] = std::string(1, c.kind);
  result["keys"] = py::bytes(c.keys);
  result["key_ends"] = array_of(std::move(c.key_ends));
  result["numbers"] = c.kind == 'f' ? py::object(array_of(std::move(c.reals))) : array_of(std::move(c.wholes));
  result["values"] = py::bytes(c.values);
  result["value_ends"] = array_of(std::move(c.value_ends));
  return result;
}

void put(RecordLog& self, Object key, Object value) {
  std::string key_room, value_room;
  const Key k = key_from(key, key_room);
  self.put({k, value_from(value, value_room)});
}

void append(RecordLog& self, Object stream) {
  const Borrowed array(stream, "mapreduce", Access::read);
  const py::gil_scoped_release unlocked;
  self.append(text_of(array));
}

// Copies records until the merge has read `bytes` more bytes. Returns false at its end.
bool take(RecordLog& self, PyMerge& merge, size_t bytes) {
  const py::gil_scoped_release unlocked;
  Record record;
  for (const size_t until = merge.core.read() + bytes; merge.core.read() < until; self.put(record))
    if (!merge.rows.next(record)) return false;
  return true;
}

}  // namespace
}  // namespace pycoll::bind

PYBIND11_MODULE(_records, m) {
  using namespace pycoll::bind;
  m.doc() = "Keys and values of MapReduce: collected, sorted, merged in bounded memory.";
  translate_errors();
  py::class_<Folder>(m, "Folder").def(py::init(&make_folder), py::arg("path"), py::arg("encrypted"));

  py::class_<Segments>(m, "Segments")
      .def_property_readonly("bytes", &Segments::bytes)
      .def_readonly("largest", &Segments::largest);

  py::class_<PyCollector>(m, "Collector")
      .def(py::init<const std::string&, const std::string&, size_t, const Folder&>(), py::arg("fold"), py::arg("order"),
           py::arg("memory"), py::arg("folder"))
      .def("add_pairs", &add_pairs, py::arg("pairs"), py::arg("check"), py::arg("count"))
      .def("add_words", &add_words, py::arg("text"))
      .def("add_positions", &add_positions, py::arg("text"), py::arg("first"))
      .def("finish", &Collector::finish, py::call_guard<py::gil_scoped_release>())
      .def("resume", &Collector::resume)
      .def("compact", &Collector::compact, py::call_guard<py::gil_scoped_release>())
      .def("stop", &Collector::stop)
      .def_property_readonly("key_types", [](const PyCollector& self) { return self.kinds().keys(); })
      .def_property_readonly("kinds", [](const PyCollector& self) { return self.kinds().values(); })
      .def_property_readonly("records", &Collector::records)
      .def_property_readonly("spilled", &Collector::spilled)
      .def_property_readonly("runs", [](const PyCollector& self) { return self.runs().size(); })
      .def("bucket_bytes", &bucket_bytes)
      .def("sample", &sample)
      .def("of_buckets", &Collector::of_buckets, py::arg("wanted"))
      .def("between", &between, py::arg("lower"), py::arg("upper"));

  py::class_<RecordLog>(m, "RecordLog")
      .def(py::init<const Folder&>(), py::arg("folder"))
      .def("put", &put, py::arg("key"), py::arg("value"))
      .def("append", &append, py::arg("stream"))
      .def("take", &take, py::arg("merge"), py::arg("bytes"))
      .def_property_readonly("count", &RecordLog::count)
      .def_property_readonly("key_types", [](const RecordLog& self) { return self.kinds().keys(); })
      .def_property_readonly("kinds", [](const RecordLog& self) { return self.kinds().values(); })
      .def("segments", &RecordLog::segments);

  py::class_<PyMerge>(m, "Merge")
      .def(py::init(&make_merge), py::arg("fold"), py::arg("order"), py::arg("sources"), py::arg("buffer"))
      .def("fill", &fill, py::arg("to"))
      .def("pairs", &pairs, py::arg("most"))
      .def("lines", &lines, py::arg("most"))
      .def("columns", &columns, py::arg("most"), py::arg("as_real"))
      .def_property_readonly("read", [](const PyMerge& self) { return self.core.read(); })
      .def_property_readonly("taken", [](const PyMerge& self) { return self.rows.taken(); });
}
