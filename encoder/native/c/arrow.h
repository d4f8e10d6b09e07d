/* Locates the pixels that Pillow exports through the Arrow C data interface. */

/* The leading fields of the interface's ArrowArray, whose layout is frozen. */
typedef struct ArrowArray {
    int64_t length, null_count, offset, n_buffers, n_children;
    const void **buffers;
    struct ArrowArray **children, *dictionary;
    void (*release)(struct ArrowArray *);
} ArrowArray;

/* Return NULL unless `array` holds at least `count` pixels of four bytes. */
static const uint32_t *find_pixels(const ArrowArray *array, int64_t count) {
    if (!array->release || array->n_children != 1 || array->offset || array->length < count) return NULL;
    const ArrowArray *bytes = array->children[0];
    return !bytes->offset && bytes->n_buffers == 2 && bytes->length == 4 * array->length ? bytes->buffers[1] : NULL;
}
