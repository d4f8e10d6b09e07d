/* One pass of an image resize. Each vector lane holds a different row, so all lanes share a weight and never mix. */

enum { CHANNELS = 3 };
typedef Words Column[CHANNELS];

/* Split up to LANES rows into the channels of each column. Spare lanes repeat the last row. */
INLINE void read_columns(const uint32_t *pixels, int rows, int width, Column *columns) {
    const uint32_t *from[LANES];
    UNROLLED(r, LANES) from[r] = pixels + smaller(r, rows - 1) * width;
    for (int x = 0; x < width; x++) {
        Words packed = {0};
        UNROLLED(r, LANES) packed[r] = from[r][x];
        UNROLLED(c, CHANNELS) columns[x][c] = packed >> 8 * c & 255;
    }
}

/* The same for pixels in column-major order, whose columns are `stride` apart. Spare lanes are zero. */
INLINE void load_columns(const uint32_t *pixels, int rows, int width, ptrdiff_t stride, Column *columns) {
    for (int x = 0; x < width; x++, pixels += stride) {
        Words packed = {0};
        if (rows == LANES) packed = (Words)load(pixels);
        else UNROLLED(r, LANES) if (r < rows) packed[r] = pixels[r];
        UNROLLED(c, CHANNELS) columns[x][c] = packed >> 8 * c & 255;
    }
}

/* Return the weighted sum of `taps` columns, rounded, clamped and packed into pixels. */
INLINE Words blend_columns(Column *columns, const uint32_t *weights, int taps) {
    Column sums = {{0}};
    for (int tap = 0; tap < taps; tap++) UNROLLED(c, CHANNELS) sums[c] += columns[tap][c] * weights[tap];
    Words packed = {0};
    UNROLLED(c, CHANNELS) {
        Ints level = (Ints)(sums[c] + (1 << (WEIGHT_BITS - 1))) >> WEIGHT_BITS;
        level = (level & (level > 0)) | (level > 255); /* A true comparison sets every bit. */
        packed |= ((Words)level & 255) << 8 * c;
    }
    return packed;
}

FUNCTION int resample(Pool *pool, const Resampling *pass, uint32_t *out) {
    void *scratch;
    if (!pool_reserve(pool, 1, (int64_t[]){pass->width * sizeof(Column)}, &scratch)) return 0;
    Column *columns = scratch;
    for (int row = 0; row < pass->rows; row += LANES) {
        int rows = smaller(LANES, pass->rows - row);
        if (pass->is_column_major) load_columns(pass->pixels + row, rows, pass->width, pass->rows, columns);
        else read_columns(pass->pixels + row * pass->width, rows, pass->width, columns);
        for (int x = 0; x < pass->outputs; x++) {
            Words packed = blend_columns(columns + pass->starts[x], pass->weights + x * pass->taps, pass->taps);
            UNROLLED(r, LANES) if (r < rows) out[x * pass->rows + row + r] = packed[r];
        }
    }
    return 1;
}
