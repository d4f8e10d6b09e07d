/* Scans the slots of a disk segment without the GIL. `node/tiers/disk/records.py` describes the layout. */

#include <unistd.h>

#define RECORD_PREFIX_BYTES 160
#define RECORD_CHECKED_BYTES 88
#define SLOT_CHUNK_BYTES (128 * 1024)

/* 64-bit XXH3 of a record header, following the algorithm for inputs of 65 to 96 bytes. */
static uint64_t header_checksum(const uint8_t *header) {
    uint64_t sum = RECORD_CHECKED_BYTES * 0x9e3779b185ebca87;
    for (int i = 0; i < 6; i++) {
        size_t at = i % 2 ? RECORD_CHECKED_BYTES - 8 * (i + 1) : 8 * i;
        sum += multiply_fold(word_at(header, at) ^ secret[2 * i], word_at(header, at + 8) ^ secret[2 * i + 1]);
    }
    sum = (sum ^ sum >> 37) * 0x165667919e3779f9;
    return sum ^ sum >> 32;
}

static int read_slots(int descriptor, off_t offset, size_t slot_bytes, size_t count, uint8_t *chunk, uint8_t *prefixes, uint8_t *is_intact) {
    while (count) {
        size_t slots = count < SLOT_CHUNK_BYTES / slot_bytes ? count : SLOT_CHUNK_BYTES / slot_bytes;
        if (pread(descriptor, chunk, slots * slot_bytes, offset) != (ssize_t)(slots * slot_bytes)) return 0;
        for (size_t i = 0; i < slots; i++, prefixes += RECORD_PREFIX_BYTES) {
            const uint8_t *slot = chunk + i * slot_bytes;
            memcpy(prefixes, slot, RECORD_PREFIX_BYTES);
            *is_intact++ = header_checksum(slot) == word_at(slot, RECORD_CHECKED_BYTES);
        }
        count -= slots, offset += slots * slot_bytes;
    }
    return 1;
}

static PyObject *scan_slots(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t numbers[4];
    Py_buffer views[2];
    int is_complete = 0;
    if (!check_arg_count("scan_slots", count, 6) || !parse_integers(args, 4, numbers)) return NULL;
    Py_ssize_t slot_bytes = numbers[2], slots = numbers[3];
    if (slot_bytes < RECORD_PREFIX_BYTES || slot_bytes > SLOT_CHUNK_BYTES || slots < 0 || slots > PY_SSIZE_T_MAX / slot_bytes)
        return PyErr_Format(PyExc_ValueError, "%zd slots of %zd bytes: out of range", slots, slot_bytes);
    struct buffer_spec specs[] = {
        {args[4], "prefixes", PyBUF_WRITABLE, slots * RECORD_PREFIX_BYTES}, {args[5], "is_intact", PyBUF_WRITABLE, slots}
    };
    uint8_t *chunk = PyMem_Malloc(SLOT_CHUNK_BYTES);
    if (!chunk) return PyErr_NoMemory();
    if (acquire_buffers(specs, views, 2)) {
        Py_BEGIN_ALLOW_THREADS
        is_complete = read_slots(numbers[0], numbers[1], slot_bytes, slots, chunk, views[0].buf, views[1].buf);
        Py_END_ALLOW_THREADS
        release(views, 2);
    }
    PyMem_Free(chunk);
    return PyErr_Occurred() ? NULL : PyBool_FromLong(is_complete);
}
