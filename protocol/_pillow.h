/* Reads a Pillow image in place through the Arrow C data interface. */

/* The leading fields of the interface's ArrowArray, whose layout is frozen. */
struct arrow_array {
    int64_t length, null_count, offset, n_buffers, n_children;
    const void **buffers;
    struct arrow_array **children, *dictionary;
    void (*release)(struct arrow_array *);
};

static PyObject *pack_arrow_bmp(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t numbers[3];
    if (!check_arg_count("pack_arrow_bmp", count, 4) || !parse_integers(args + 1, 3, numbers)) return NULL;
    const struct arrow_array *pixels = PyCapsule_GetPointer(args[0], "arrow_array");
    if (!pixels) return NULL;
    Py_ssize_t start = numbers[0], end = numbers[1], width = numbers[2];
    const struct arrow_array *bytes = pixels->release && pixels->n_children == 1 ? pixels->children[0] : NULL;
    int is_rgbx = bytes && !pixels->offset && !bytes->offset && bytes->n_buffers == 2 && bytes->length == 4 * pixels->length;
    if (!is_rgbx || width < 1 || width > SIDE_MAX || start < 0 || start > end || end > pixels->length / width)
        return PyErr_Format(PyExc_ValueError, "expected an array with %zd rows of %zd RGBX pixels", end, width);
    return pack_rows((const uint8_t *)bytes->buffers[1] + 4 * width * start, 4, end - start, width);
}
