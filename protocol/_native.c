/* The C extension: fast codecs, and the atomics that Python lacks. `_native.pyi` documents the Python interface.

   It uses only the stable ABI, so one build serves every Python from 3.11 on. */

#include <Python.h>

#include "_kernels.h"

/* Smaller jobs keep the GIL. This much work takes 20 to 200 us, whereas reacquiring the GIL can take 5 ms. */
#define GIL_VALUES_MAX (1 << 18)
#define SIDE_MAX (1 << 24) /* so that no size overflows */

static int check_arg_count(const char *name, Py_ssize_t count, Py_ssize_t expected) {
    if (count == expected) return 1;
    PyErr_Format(PyExc_TypeError, "%s takes %zd arguments, got %zd", name, expected, count);
    return 0;
}

static int parse_integers(PyObject *const *args, int count, Py_ssize_t *out) {
    for (int i = 0; i < count; i++) {
        out[i] = PyLong_AsSsize_t(args[i]);
        if (out[i] == -1 && PyErr_Occurred()) return 0;
    }
    return 1;
}

/* -- Atomics in shared memory ---------------------------------------------------------------------------------------- */

/* Return a pointer to the u64 at `offset`, or NULL with an exception set. On success, the caller releases `view`. */
static uint64_t *get_word(PyObject *buffer, PyObject *offset, int flags, Py_buffer *view) {
    Py_ssize_t at;
    if (!parse_integers(&offset, 1, &at) || PyObject_GetBuffer(buffer, view, flags)) return NULL;
    if (at < 0 || at > view->len - 8)
        PyErr_Format(PyExc_ValueError, "8 bytes at offset %zd of a buffer of %zd", at, view->len);
    else if (((uintptr_t)view->buf + (size_t)at) % 8)
        PyErr_Format(PyExc_ValueError, "offset %zd: the address is no multiple of 8", at);
    else
        return (uint64_t *)((char *)view->buf + at);
    PyBuffer_Release(view);
    return NULL;
}

static PyObject *load_acquire(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_buffer view;
    if (!check_arg_count("load_acquire", count, 2)) return NULL;
    uint64_t *number = get_word(args[0], args[1], PyBUF_SIMPLE, &view);
    if (!number) return NULL;
    uint64_t value = __atomic_load_n(number, __ATOMIC_ACQUIRE);
    PyBuffer_Release(&view);
    return PyLong_FromUnsignedLongLong(value);
}

static PyObject *store_release(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_buffer view;
    if (!check_arg_count("store_release", count, 3)) return NULL;
    uint64_t value = PyLong_AsUnsignedLongLong(args[2]);
    if (value == (uint64_t)-1 && PyErr_Occurred()) return NULL;
    uint64_t *number = get_word(args[0], args[1], PyBUF_WRITABLE, &view);
    if (!number) return NULL;
    __atomic_store_n(number, value, __ATOMIC_RELEASE);
    PyBuffer_Release(&view);
    Py_RETURN_NONE;
}

static PyObject *fence(PyObject *self, PyObject *none) {
    __atomic_thread_fence(__ATOMIC_SEQ_CST);
    Py_RETURN_NONE;
}

/* -- The codec ------------------------------------------------------------------------------------------------------- */

/* Return the body size for this codec and shape, or -1 with an exception set. */
static Py_ssize_t body_bytes(Py_ssize_t codec, Py_ssize_t tokens, Py_ssize_t dim) {
    if (tokens < 0 || tokens > SIDE_MAX || dim < 0 || dim > SIDE_MAX) {
        PyErr_Format(PyExc_ValueError, "shape (%zd, %zd): 0 to %d each", tokens, dim, SIDE_MAX);
        return -1;
    }
    switch (codec) {
    case FLOAT32: return 4 * tokens * dim;
    case FLOAT16:
    case BFLOAT16: return 2 * tokens * dim;
    case INT8: return 4 * tokens + tokens * dim;
    case CHANNELS: return 8 * dim + 4 * tokens + tokens * dim;
    }
    PyErr_Format(PyExc_ValueError, "codec %zd: 0 to 4", codec);
    return -1;
}

/* A buffer argument and its required size, or -1 for any size. */
struct buffer_spec {
    PyObject *from;
    const char *name;
    int flags;
    Py_ssize_t bytes;
};

static void release(Py_buffer *views, int count) {
    while (count--) PyBuffer_Release(&views[count]);
}

/* Acquire all buffers. On failure, release those already acquired and return 0 with an exception set. */
static int acquire_buffers(const struct buffer_spec *specs, Py_buffer *views, int count) {
    for (int i = 0; i < count; i++) {
        if (PyObject_GetBuffer(specs[i].from, &views[i], specs[i].flags)) {
            release(views, i);
            return 0;
        }
        if (specs[i].bytes != -1 && views[i].len != specs[i].bytes) {
            PyErr_Format(PyExc_ValueError, "%s of %zd bytes, expected %zd", specs[i].name, views[i].len, specs[i].bytes);
            release(views, i + 1);
            return 0;
        }
    }
    return 1;
}

/* Run `work`, releasing the GIL if it processes enough values. */
#define RUN(values, work)                                                                 \
    do {                                                                                  \
        PyThreadState *state = (values) > GIL_VALUES_MAX ? PyEval_SaveThread() : NULL; \
        work;                                                                             \
        if (state) PyEval_RestoreThread(state);                                           \
    } while (0)

static PyObject *decode(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t numbers[4], some[2] = {0, 1};
    Py_buffer views[2];
    if (count != 8 && !check_arg_count("decode", count, 6)) return NULL;
    if (!parse_integers(args + 1, 4, numbers) || (count == 8 && !parse_integers(args + 6, 2, some))) return NULL;
    Py_ssize_t at = numbers[0], codec = numbers[1], tokens = numbers[2], dim = numbers[3], first = some[0], step = some[1];
    Py_ssize_t size = body_bytes(codec, tokens, dim);
    if (size < 0) return NULL;
    struct buffer_spec specs[] = {
        {args[0], "buffer", PyBUF_SIMPLE, -1}, {args[5], "out", PyBUF_WRITABLE, count == 8 ? -1 : 4 * tokens * dim}
    };
    if (!acquire_buffers(specs, views, 2)) return NULL;
    Py_ssize_t rows = count == 6 ? tokens : dim ? views[1].len / (4 * dim) : 0;
    int is_in_range = first >= 0 && step > 0 && (rows == 0 || (first < tokens && rows - 1 <= (tokens - 1 - first) / step));
    int is_inside = at >= 0 && at <= views[0].len && size <= views[0].len - at;
    if (!is_inside)
        PyErr_Format(PyExc_ValueError, "a body of %zd bytes at offset %zd of a buffer of %zd", size, at, views[0].len);
    else if (!is_in_range || views[1].len != 4 * rows * dim)
        PyErr_Format(
            PyExc_ValueError, "out of %zd bytes for every %zd. of %zd tokens, from %zd on", views[1].len, step, tokens, first
        );
    else
        RUN(rows * dim, decode_body_fastest(
            codec, (const uint8_t *)views[0].buf + at, tokens, dim, (struct rows){first, step, rows}, views[1].buf
        ));
    release(views, 2);
    if (PyErr_Occurred()) return NULL;
    Py_RETURN_NONE;
}

/* The lossless codec for each `FloatType`. */
static const enum codec exact[] = {FLOAT32, FLOAT16, BFLOAT16};

static int check_type(Py_ssize_t type) {
    if (type >= 0 && type <= 2) return 1;
    PyErr_Format(PyExc_ValueError, "type %zd: 0 to 2", type);
    return 0;
}

/* Parse the (values, type, tokens, dim) arguments of `measure` and `encode`. Return 0 with an exception set if invalid. */
static int parse_features(PyObject *const *args, struct features *input, struct buffer_spec *values) {
    Py_ssize_t numbers[3];
    if (!parse_integers(args + 1, 3, numbers) || !check_type(numbers[0])) return 0;
    enum codec type = exact[numbers[0]];
    Py_ssize_t bytes = body_bytes(type, numbers[1], numbers[2]);
    if (bytes < 0) return 0;
    *input = (struct features){type, NULL, numbers[1], numbers[2]};
    *values = (struct buffer_spec){args[0], "values", PyBUF_SIMPLE, bytes};
    return 1;
}

static PyObject *measure(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    struct features input;
    struct buffer_spec specs[5];
    Py_buffer views[5];
    Py_ssize_t chunk;
    int is_precise = 0;
    if (!check_arg_count("measure", count, 9) || !parse_features(args, &input, specs) || !parse_integers(args + 4, 1, &chunk)) return NULL;
    if (chunk < 1) return PyErr_Format(PyExc_ValueError, "chunk of %zd tokens: at least 1", chunk);
    for (int i = 1; i < 4; i++) specs[i] = (struct buffer_spec){args[4 + i], "channels", PyBUF_WRITABLE, 4 * input.dim};
    specs[4] = (struct buffer_spec){args[8], "lengths", PyBUF_WRITABLE, 8 * input.tokens};
    float *scratch = PyMem_Malloc(8 * input.dim);
    if (!scratch) return PyErr_NoMemory();
    if (acquire_buffers(specs, views, 5)) {
        input.values = views[0].buf;
        struct channels channels = {views[1].buf, views[2].buf, views[3].buf, views[4].buf};
        RUN(input.tokens * input.dim, is_precise = measure_channels_fastest(input, chunk, channels, scratch));
        release(views, 5);
    }
    PyMem_Free(scratch);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(is_precise);
}

static PyObject *encode(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    struct features input;
    struct buffer_spec specs[4];
    Py_buffer views[4];
    Py_ssize_t codec;
    double error = 0, error_max;
    if (!check_arg_count("encode", count, 9) || !parse_features(args, &input, specs) || !parse_integers(args + 4, 1, &codec)) return NULL;
    if ((error_max = PyFloat_AsDouble(args[8])) == -1 && PyErr_Occurred()) return NULL;
    Py_ssize_t bytes = body_bytes(codec, input.tokens, input.dim);
    if (bytes < 0) return NULL;
    specs[1] = (struct buffer_spec){args[5], "body", PyBUF_WRITABLE, bytes};
    specs[2] = (struct buffer_spec){args[6], "weights", PyBUF_SIMPLE, 4 * input.dim};
    specs[3] = (struct buffer_spec){args[7], "lengths", PyBUF_SIMPLE, 8 * input.tokens};
    float *scratch = PyMem_Malloc(12 * input.dim);
    if (!scratch) return PyErr_NoMemory();
    if (acquire_buffers(specs, views, 4)) {
        input.values = views[0].buf;
        RUN(input.tokens * input.dim,
            error = encode_body_fastest(input, codec, views[1].buf, views[2].buf, views[3].buf, error_max, scratch));
        release(views, 4);
    }
    PyMem_Free(scratch);
    return PyErr_Occurred() ? NULL : PyFloat_FromDouble(error);
}

static PyObject *convert(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t types[2];
    Py_buffer views[2];
    if (!check_arg_count("convert", count, 4) || !parse_integers(args + 1, 1, types) || !parse_integers(args + 3, 1, types + 1)) return NULL;
    if (!check_type(types[0]) || !check_type(types[1])) return NULL;
    enum codec type = exact[types[0]], out_type = exact[types[1]];
    struct buffer_spec specs[] = {{args[0], "values", PyBUF_SIMPLE, -1}, {args[2], "out", PyBUF_WRITABLE, -1}};
    if (!acquire_buffers(specs, views, 2)) return NULL;
    Py_ssize_t size = item_size(type), out_size = item_size(out_type), values = views[0].len / size;
    if (views[0].len % size || views[1].len % out_size || views[1].len / out_size != values)
        PyErr_Format(PyExc_ValueError, "%zd bytes of type %zd to %zd of type %zd", views[0].len, types[0], views[1].len, types[1]);
    else
        RUN(values, convert_values_fastest(type, views[0].buf, out_type, views[1].buf, values));
    release(views, 2);
    if (PyErr_Occurred()) return NULL;
    Py_RETURN_NONE;
}

/* Return BMP rows for pixels that are `step` bytes apart. */
static PyObject *pack_rows(const uint8_t *pixels, Py_ssize_t step, Py_ssize_t height, Py_ssize_t width) {
    Py_ssize_t row_bytes = (3 * width + 3) / 4 * 4;
    PyObject *rows = PyBytes_FromStringAndSize(NULL, height * row_bytes);
    if (rows) {
        uint8_t *out = (uint8_t *)PyBytes_AsString(rows) + height * row_bytes;
        RUN(3 * height * width, for (Py_ssize_t y = 0; y < height; y++) { /* Reading forward suits the prefetcher. */
            out -= row_bytes;
            swap_channels_fastest(pixels + step * width * y, step, out, width);
            memset(out + 3 * width, 0, row_bytes - 3 * width);
        });
    }
    return rows;
}

static PyObject *pack_bmp(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t shape[2];
    Py_buffer view;
    if (!check_arg_count("pack_bmp", count, 3) || !parse_integers(args + 1, 2, shape)) return NULL;
    Py_ssize_t height = shape[0], width = shape[1];
    if (width < 1 || width > SIDE_MAX || height < 0 || height > PY_SSIZE_T_MAX / 4 / width)
        return PyErr_Format(PyExc_ValueError, "%zd rows of %zd pixels: out of range", height, width);
    struct buffer_spec spec = {args[0], "pixels", PyBUF_SIMPLE, 3 * height * width};
    if (!acquire_buffers(&spec, &view, 1)) return NULL;
    PyObject *rows = pack_rows(view.buf, 3, height, width);
    release(&view, 1);
    return rows;
}

#include "_pillow.h"
#include "_puts.h"
#include "_received.h"
#include "_search.h"
#include "_shared.h"
#include "_slots.h"

/* -- The module ------------------------------------------------------------------------------------------------------ */

#define FUNCTION(name, signature, text) \
    {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, #name signature "\n--\n\n" text}

static PyMethodDef functions[] = {
    FUNCTION(load_acquire, "(buffer, offset, /)", "Load a 64-bit integer with acquire ordering."),
    FUNCTION(store_release, "(buffer, offset, value, /)", "Store a 64-bit integer with release ordering."),
    {"fence", fence, METH_NOARGS, "fence()\n--\n\nIssue a full memory barrier."},
    FUNCTION(has_shared, "(memory, key, /)", "Return whether shared memory has an entry for `key`."),
    FUNCTION(read_shared, "(memory, page, keys, min_fidelity, tokens, dim, out, facts, /)",
             "Decode the features of `keys` from shared memory and return the number of hits."),
    FUNCTION(read_payloads, "(payloads, digests, like, min_fidelity, out, /)",
             "Validate and decode payloads until one fails, and return the number decoded."),
    FUNCTION(read_cached, "(extents, /)", "Read extents of files from the page cache."),
    FUNCTION(scan_codes, "(codes, tables, totals, /)", "Score one bit plane of the similarity index."),
    FUNCTION(decode, "(buffer, at, codec, tokens, dim, out, first=0, step=1, /)", "Decode a payload body into `out`."),
    FUNCTION(measure, "(values, type, tokens, dim, together, centre, deviation, weights, lengths, /)",
             "Compute channel statistics and return whether float32 was precise enough."),
    FUNCTION(encode, "(values, type, tokens, dim, codec, body, weights, lengths, share_max, /)",
             "Encode a payload body and return the worst token's relative squared error."),
    FUNCTION(quantize_embedding, "(values, type, tokens, dim, body, /)", "Encode one token as INT8 and return its error."),
    FUNCTION(is_body_valid, "(body, codec, tokens, dim, /)", "Return True if a body is certainly valid."),
    FUNCTION(pack_arrow_bmp, "(array, start, end, width, /)", "Pack the pixels of a Pillow RGB image as BMP rows."),
    FUNCTION(scan_slots, "(descriptor, offset, slot_bytes, count, prefixes, is_intact, /)", "Read the headers of disk slots."),
    FUNCTION(convert, "(values, type, out, out_type, /)", "Convert values to another float type."),
    FUNCTION(pack_bmp, "(pixels, height, width, /)", "Pack RGB pixels as BMP rows."),
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT, "_native", "`_native.pyi` describes these functions.", 0, functions, NULL, NULL, NULL, NULL,
};

PyMODINIT_FUNC PyInit__native(void) {
    choose_fastest();
    choose_fastest_scan();
    return PyModuleDef_Init(&module);
}
