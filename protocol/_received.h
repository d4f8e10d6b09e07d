/* Batch validation and decoding of received payloads. `payload.py` describes the layout. */

#define CHECKED_FROM 16
#define STAMP_AT 44
#define STAMP_MAX (UINT64_C(1) << 53)
#define CREATED_AT 60
#define DIGEST_AT 64
#define DIGEST_BYTES 32

/* The header template and parsed fields that all payloads of a batch share. */
struct format {
    const uint8_t *header;
    size_t header_bytes, bytes;
    enum codec codec;
    uint32_t tokens, dim;
    double min_fidelity;
};

/* Decode `payload` into `out`. Return 0 unless it is intact and matches both `format` and `digest`. */
static int read_payload(const uint8_t *payload, const struct format *format, const uint8_t *digest, f32 *out) {
    /* Only the checksum, fidelity, write stamp, creation time and digest may differ from the template. */
    const size_t same[][2] = {
        {0, 8}, {16, 28}, {32, STAMP_AT}, {STAMP_AT + 8, CREATED_AT}, {DIGEST_AT + DIGEST_BYTES, format->header_bytes},
    };
    if (word_at(payload, STAMP_AT) > STAMP_MAX) return 0;
    for (size_t i = 0; i < sizeof same / sizeof *same; i++)
        if (memcmp(payload + same[i][0], format->header + same[i][0], same[i][1] - same[i][0])) return 0;
    double fidelity = *(const f32 *)(payload + 28);
    if (memcmp(payload + DIGEST_AT, digest, DIGEST_BYTES)) return 0;
    if (!(fidelity >= -1 && fidelity <= 1 && fidelity >= format->min_fidelity)) return 0;
    if (checksum_fastest(payload + CHECKED_FROM, format->bytes - CHECKED_FROM) != word_at(payload, 8)) return 0;
    const uint8_t *body = payload + format->header_bytes;
    if (!is_valid_body_fastest(format->codec, body, format->tokens, format->dim)) return 0;
    decode_body_fastest(format->codec, body, format->tokens, format->dim, (struct rows){0, 1, format->tokens}, out);
    return 1;
}

/* Parse a header into `format`. Return 0 with an exception set unless it is uncompressed and has no note. */
static int parse_format(const Py_buffer *like, struct format *format) {
    const uint8_t *header = like->buf;
    if (like->len < 128 || header[41] || *(const u32 *)(header + 56)) {
        PyErr_Format(PyExc_ValueError, "like of %zd bytes: the header of an uncompressed payload without a note", like->len);
        return 0;
    }
    format->header = header, format->header_bytes = like->len, format->codec = header[40];
    format->tokens = *(const u32 *)(header + 20), format->dim = *(const u32 *)(header + 24);
    Py_ssize_t body = body_bytes(format->codec, format->tokens, format->dim);
    format->bytes = format->header_bytes + body;
    return body >= 0;
}

static PyObject *read_payloads(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_buffer views[4];
    struct format format;
    size_t read = 0;
    if (!check_arg_count("read_payloads", count, 5)) return NULL;
    format.min_fidelity = PyFloat_AsDouble(args[3]);
    if (PyErr_Occurred()) return NULL;
    struct buffer_spec specs[] = {
        {args[0], "payloads", PyBUF_SIMPLE, -1}, {args[1], "digests", PyBUF_SIMPLE, -1},
        {args[2], "like", PyBUF_SIMPLE, -1}, {args[4], "out", PyBUF_WRITABLE, -1},
    };
    if (!acquire_buffers(specs, views, 4)) return NULL;
    if (parse_format(&views[2], &format)) {
        const uint8_t *payloads = views[0].buf, *digests = views[1].buf;
        size_t all = views[1].len / DIGEST_BYTES, values = (size_t)format.tokens * format.dim;
        if (views[0].len % format.bytes || views[0].len / format.bytes != all || (size_t)views[3].len != 4 * all * values)
            PyErr_Format(PyExc_ValueError, "%zd payloads of %zd bytes, and buffers of other sizes", all, format.bytes);
        else if (format.bytes - CHECKED_FROM >= CHECKSUM_BYTES_MIN)
            RUN(all * values, while (read < all && read_payload(
                payloads + read * format.bytes, &format, digests + read * DIGEST_BYTES, (f32 *)views[3].buf + read * values
            )) read++);
    }
    release(views, 4);
    return PyErr_Occurred() ? NULL : PyLong_FromSize_t(read);
}
