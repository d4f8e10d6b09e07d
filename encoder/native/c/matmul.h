/* Quantization and the tiled matrix product, shared by linear layers and attention. */

/* The sum of two INT16 codes fits in 16 bits. By Cauchy-Schwarz, the dot product of two spans fits in 32 bits. */
#define INT16_CODE_MAX 16383.0f
#define INT16_LENGTH_MAX 46000.0f
#define INT8_CODE_MAX 127.0f
#define SCALE_MIN 1e-18f

#ifndef HAS_EXCESS
#define measure_row_excess(precision, codes, bytes) 0
#define measure_panel_excess(precision, panel, bytes, excess) memset(excess, 0, sizeof(Words) * PANEL_VECTORS)
#endif

/* Describes consecutive codes of a row that share a scale and are summed as integers. */
typedef struct {
    float scale;
    uint32_t excess;
} Span;

/* Quantized rows: the left operand of a product. */
typedef struct {
    int precision, span_count, span_bytes;
    ptrdiff_t stride;
    char *codes; /* (rows, stride) */
    Span *spans; /* (rows, span_count) */
} Rows;

INLINE Span quantize_integers(int precision, const float *values, int count, char *codes) {
    float scale = find_magnitude(values, count) / (precision == INT8 ? INT8_CODE_MAX : INT16_CODE_MAX);
    if (precision == INT16) {
        float by_length = __builtin_sqrtf(sum_squares(values, count)) / INT16_LENGTH_MAX;
        scale = scale > by_length ? scale : by_length;
    }
    scale += SCALE_MIN;
    float inverse = 1 / scale;
    for (ptrdiff_t at = 0; at < count; at += PANEL) {
        Ints rounded[PANEL_VECTORS];
        UNROLLED(j, PANEL_VECTORS)
            rounded[j] = (Ints)((Words)(load(values + at + j * LANES) * inverse + ROUNDER) - (Words)broadcast(ROUNDER));
        store_codes(precision, codes + at * precision, rounded);
    }
    return (Span){scale, measure_row_excess(precision, codes, count * precision)};
}

FUNCTION Span quantize(int precision, const float *values, int count, char *codes) {
    if (precision == INT8) return quantize_integers(INT8, values, count, codes);
    if (precision == INT16) return quantize_integers(INT16, values, count, codes);
    memcpy(codes, values, sizeof(float) * count);
    return (Span){1, 0};
}

INLINE void quantize_row(const Rows *rows, ptrdiff_t index, const float *values) {
    int count = rows->span_bytes / rows->precision;
    for (int s = 0; s < rows->span_count; s++) {
        char *codes = rows->codes + index * rows->stride + s * rows->span_bytes;
        rows->spans[index * rows->span_count + s] = quantize(rows->precision, values + s * count, count, codes);
    }
}

INLINE void multiply_integers(int precision, const Rows *rows, ptrdiff_t first, const char *panel, const Words *excess,
                              Tile tile) {
    const char *codes = rows->codes + first * rows->stride;
    const Span *spans = rows->spans + first * rows->span_count;
    ptrdiff_t count = rows->span_count, bytes = rows->span_bytes;
    UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS) tile[r][j] = broadcast(0);
    for (int s = 0; s < count; s++, spans++, codes += bytes, panel += PANEL * bytes, excess += PANEL_VECTORS) {
        IntegerTile sums;
        UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS) sums[r][j] = -excess[j] - spans[r * count].excess;
        if (precision == INT8) dot_int8(codes, rows->stride, panel, bytes, sums);
        else dot_int16(codes, rows->stride, panel, bytes, sums);
        UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS)
            tile[r][j] += __builtin_convertvector((Ints)sums[r][j], Floats) * spans[r * count].scale;
    }
}

INLINE void multiply_floats(const Rows *rows, ptrdiff_t first, const char *panel, Tile tile) {
    const char *values = rows->codes + first * rows->stride, *end = values + rows->span_bytes;
    Tile sums;
    UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS) sums[r][j] = broadcast(0);
    for (; values < end; values += 4, panel += 4 * PANEL)
        UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS)
            sums[r][j] += load(panel + sizeof(Floats) * j) * *(const float *)(values + r * rows->stride);
    UNROLLED(r, TILE_ROWS) UNROLLED(j, PANEL_VECTORS) tile[r][j] = sums[r][j];
}

/* Multiply TILE_ROWS rows from `first` on by a panel, whose `excess` has PANEL values for each span. */
FUNCTION void multiply(const Rows *rows, int first, const char *panel, const Words *excess, Tile tile) {
    if (rows->precision == INT8) multiply_integers(INT8, rows, first, panel, excess, tile);
    else if (rows->precision == INT16) multiply_integers(INT16, rows, first, panel, excess, tile);
    else multiply_floats(rows, first, panel, tile);
}

/* Write or add a tile to `out`, clipped to the `rows` and `columns` that remain there. */
INLINE void store_tile(Tile tile, float *out, ptrdiff_t stride, int rows, int columns, int is_added) {
    UNROLLED(r, TILE_ROWS) if (r < rows) {
        float *to = out + r * stride;
        if (columns >= PANEL) {
            UNROLLED(j, PANEL_VECTORS) store(to + j * LANES, is_added ? load(to + j * LANES) + tile[r][j] : tile[r][j]);
        } else {
            for (int i = 0; i < columns; i++) {
                float value = tile[r][i / LANES][i % LANES];
                to[i] = is_added ? to[i] + value : value;
            }
        }
    }
}
