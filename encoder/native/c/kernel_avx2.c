/* The kernel for x86-64 with AVX2. Both dot products overshoot by an excess, which `matmul.h` subtracts. */

#ifdef __x86_64__

#include <immintrin.h>

#define LANES 8
#define TARGET __attribute__((target("avx2")))
#define HAS_EXCESS
#include "vectors.h"

/* Finish computing `value` here. GCC otherwise reorders the inner loops until they run out of registers. */
#define PIN(value) __asm__ volatile("" : "+x"(value))

INLINE Floats maximum(Floats a, Floats b) { return _mm256_max_ps(a, b); }
INLINE Floats minimum(Floats a, Floats b) { return _mm256_min_ps(a, b); }
INLINE __m256i load_codes(const char *from) { return _mm256_loadu_si256((const __m256i *)from); }

INLINE void store_codes(int precision, char *codes, const Ints *values) {
    __m256i shorts = _mm256_permute4x64_epi64(_mm256_packs_epi32((__m256i)values[0], (__m256i)values[1]), 0xd8);
    if (precision == INT16) {
        _mm256_storeu_si256((__m256i *)codes, shorts);
    } else { /* vpmaddubsw needs one unsigned operand, so add 128. */
        __m128i bytes = _mm_packs_epi16(_mm256_castsi256_si128(shorts), _mm256_extracti128_si256(shorts, 1));
        _mm_storeu_si128((__m128i *)codes, _mm_xor_si128(bytes, _mm_set1_epi8(-128)));
    }
}

/* Multiply two consecutive words of a row by the matching words of eight outputs.

   INT8 adds four products in 16 bits before widening them. Packing bounds the weights so that this cannot overflow.
   INT16 uses Winograd's inner product, which halves the multiplications:
   (a0 + w1)(a1 + w0) = a0 w0 + a1 w1 + a0 a1 + w0 w1. The last two terms are the excess. */
INLINE Words multiply_words(int precision, __m256i a0, __m256i a1, __m256i w0, __m256i w1) {
    if (precision == INT16) return (Words)_mm256_madd_epi16(_mm256_add_epi16(a0, w1), _mm256_add_epi16(a1, w0));
    __m256i products = _mm256_add_epi16(_mm256_maddubs_epi16(a0, w0), _mm256_maddubs_epi16(a1, w1));
    return (Words)_mm256_madd_epi16(products, _mm256_set1_epi16(1));
}

INLINE void dot(int precision, const char *rows, ptrdiff_t stride, const char *panel, int bytes, IntegerTile sums) {
    const char *end = rows + bytes;
    do {
        __m256i w[4];
        UNROLLED(i, 4) w[i] = load_codes(panel + 32 * i);
        UNROLLED(r, TILE_ROWS) {
            __m256i a0 = (__m256i)broadcast_word(rows + r * stride);
            __m256i a1 = (__m256i)broadcast_word(rows + r * stride + 4);
            UNROLLED(j, 2) {
                Words sum = sums[r][j] + multiply_words(precision, a0, a1, w[j], w[j + 2]);
                PIN(sum);
                sums[r][j] = sum;
            }
        }
        rows += 8;
        panel += 8 * PANEL;
    } while (rows < end);
}

#define dot_int8(...) dot(INT8, __VA_ARGS__)
#define dot_int16(...) dot(INT16, __VA_ARGS__)

/* Return what `dot` yields for this row and weights of zero. */
INLINE uint32_t measure_row_excess(int precision, const char *codes, int bytes) {
    if (precision != INT16) return 0;
    Words sums = {0};
    for (int at = 0; at < bytes; at += 32) {
        __m256i words = load_codes(codes + at);
        sums += (Words)_mm256_madd_epi16(words, _mm256_srli_epi64(words, 32));
    }
    return sums[0] + sums[2] + sums[4] + sums[6];
}

/* Compute what `dot` yields for this panel and a row of zeros. */
INLINE void measure_panel_excess(int precision, const char *panel, int bytes, Words *excess) {
    __m256i zero = _mm256_set1_epi8(precision == INT8 ? -128 : 0);
    Words sums[2] = {{0}};
    for (const char *w = panel; w < panel + PANEL * bytes; w += 8 * PANEL)
        UNROLLED(j, 2)
            sums[j] += multiply_words(precision, zero, zero, load_codes(w + 32 * j), load_codes(w + 32 * j + 64));
    UNROLLED(j, 2) excess[j] = sums[j];
}

#include "operations.h"

const Kernel kernel_avx2 = {"avx2", transform, linear, attend};

#endif
