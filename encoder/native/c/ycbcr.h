/* Converts full-range YCbCr 4:2:0 to RGBX as libheif does: with the nearest chroma sample and 8-bit weights. */

#define PAIRS_PER_STEP 256

/* Each weight is multiplied by 256. */
typedef struct {
    int red_cr, green_cb, green_cr, blue_cb;
} ChromaWeights;

static inline uint16_t clamp_level(int16_t level) {
    level = level < 0 ? 0 : level;
    return level > 255 ? 255 : level;
}

/* Convert `pairs` pairs of pixels. Two plain loops over 16-bit values let the compiler use vectors. */
static void convert_row(const uint8_t *restrict luma, const uint8_t *restrict blue, const uint8_t *restrict red,
                        ChromaWeights weights, ptrdiff_t pairs, uint16_t *restrict out) {
    /* The whole part of each weight is applied separately, so that the products fit in 16 bits. */
    int16_t red_cr = weights.red_cr - 256, blue_cb = weights.blue_cb - 512;
    int16_t green_cb = weights.green_cb, green_cr = weights.green_cr + 256;
    while (pairs) {
        ptrdiff_t count = smaller(pairs, PAIRS_PER_STEP);
        int16_t r[2 * PAIRS_PER_STEP], g[2 * PAIRS_PER_STEP], b[2 * PAIRS_PER_STEP];
        for (ptrdiff_t x = 0; x < count; x++) {
            int16_t cb = *blue++ - 128, cr = *red++ - 128;
            r[2 * x] = r[2 * x + 1] = ((int16_t)(red_cr * cr + 128) >> 8) + cr;
            g[2 * x] = g[2 * x + 1] = ((int16_t)(green_cb * cb + green_cr * cr + 128) >> 8) - cr;
            b[2 * x] = b[2 * x + 1] = ((int16_t)(blue_cb * cb + 128) >> 8) + 2 * cb;
        }
        for (ptrdiff_t x = 0; x < 2 * count; x++) {
            out[2 * x] = clamp_level(luma[x] + r[x]) | clamp_level(luma[x] + g[x]) << 8;
            out[2 * x + 1] = clamp_level(luma[x] + b[x]) | 0xff00;
        }
        pairs -= count;
        luma += 2 * count;
        out += 4 * count;
    }
}
