/* Single-call versions of the steps of a put whose numpy overhead exceeds their work. */

/* Weight the channels of a single token as `fidelity.py` describes. Return its weighted squared norm, or 0 if float32 is
   too imprecise or a value is not finite. */
static double weigh_single_token(const f32 *restrict row, float *restrict weights, size_t dim) {
    if (range_of(row, dim, MAGNITUDE).most >= bits_of(LARGE)) return 0;
    double total = 0, length = 0;
#pragma omp simd reduction(+ : total)
    for (size_t i = 0; i < dim; i++) total += fabsf(row[i]);
    float mean = (float)(total / dim);
    if (!(mean > SMALL)) return 0;
#pragma omp simd reduction(+ : length)
    for (size_t i = 0; i < dim; i++) {
        float deviation = fabsf(row[i]) > mean ? fabsf(row[i]) : mean;
        weights[i] = 1 / (deviation * deviation);
        length += row[i] * row[i] * weights[i];
    }
    return length;
}

static PyObject *quantize_embedding(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    struct features input;
    struct buffer_spec specs[2];
    Py_buffer views[2];
    double error = INFINITY;
    if (!check_arg_count("quantize_embedding", count, 5) || !parse_features(args, &input, specs)) return NULL;
    if (input.tokens != 1) return PyErr_Format(PyExc_ValueError, "%zu tokens: expected 1", input.tokens);
    specs[1] = (struct buffer_spec){args[4], "body", PyBUF_WRITABLE, body_bytes(INT8, 1, input.dim)};
    float *scratch = PyMem_Malloc(16 * input.dim);
    if (!scratch) return PyErr_NoMemory();
    if (acquire_buffers(specs, views, 2)) {
        input.values = views[0].buf;
        float *weights = scratch + 3 * input.dim;
        double length = weigh_single_token(load_token(input, 0, scratch), weights, input.dim);
        if (length > 0) error = encode_body_fastest(input, INT8, views[1].buf, weights, &length, INFINITY, scratch);
        release(views, 2);
    }
    PyMem_Free(scratch);
    return PyErr_Occurred() ? NULL : PyFloat_FromDouble(error < 0 ? INFINITY : error);
}

static PyObject *is_body_valid(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t numbers[3];
    Py_buffer view;
    int is_valid;
    if (!check_arg_count("is_body_valid", count, 4) || !parse_integers(args + 1, 3, numbers)) return NULL;
    struct buffer_spec spec = {args[0], "body", PyBUF_SIMPLE, body_bytes(numbers[0], numbers[1], numbers[2])};
    if (spec.bytes < 0 || !acquire_buffers(&spec, &view, 1)) return NULL;
    RUN(view.len / 4, is_valid = is_valid_body_fastest(numbers[0], view.buf, numbers[1], numbers[2]));
    release(&view, 1);
    return PyBool_FromLong(is_valid);
}
