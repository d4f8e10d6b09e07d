/* Payload encoding and decoding kernels in auto-vectorizable C. `codecs.py` describes the layouts.

   Every value goes through the same operations in the same order as in numpy, so the results are bit-identical. This
   requires -ffp-contract=off, because a fused multiply-add rounds once where numpy rounds twice. */

#include <float.h>
#include <math.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>
#if defined(__x86_64__)
#include <cpuid.h>
#include <tmmintrin.h>
#endif

/* A body may be unaligned. */
typedef float f32 __attribute__((aligned(1), may_alias));
typedef uint32_t u32 __attribute__((aligned(1), may_alias));
typedef uint16_t u16 __attribute__((aligned(1), may_alias));

#define INLINE static inline __attribute__((always_inline))
#define SUMMED_AS_FLOAT32 1024 /* Summing more squares in float32 would lose precision. */

/* `fidelity.py` explains these. */
#define CONSTANT_FRACTION 0x1p-10f
#define SMALL 1e-15f
#define LARGE 1e15f

enum codec { FLOAT32, FLOAT16, INT8, BFLOAT16, CHANNELS };

INLINE uint32_t bits_of(float value) {
    uint32_t bits;
    memcpy(&bits, &value, 4);
    return bits;
}

INLINE float float_of(uint32_t bits) {
    float value;
    memcpy(&value, &bits, 4);
    return value;
}

/* Below 2^-14, float16 is subnormal, with steps of 2^-24. These steps match the low mantissa bits of a float32 between
   0.5 and 1, and of one from 2^-14 up once its exponent is incremented. An addition therefore aligns the bits without
   subnormal arithmetic, which is a hundred times slower. */

INLINE float from_float16(uint16_t half) {
    uint32_t magnitude = (uint32_t)(half & 0x7fff) << 13, sign = (uint32_t)(half & 0x8000) << 16;
    uint32_t normal = magnitude + (112u << 23) + (magnitude >= 0x0f800000 ? 112u << 23 : 0);
    uint32_t small = bits_of(float_of(magnitude + (113u << 23)) - 0x1p-14f);
    return float_of((magnitude < 0x00800000 ? small : normal) | sign);
}

INLINE uint16_t to_float16(float value) {
    uint32_t bits = bits_of(value), magnitude = bits & 0x7fffffff;
    uint32_t normal = (magnitude - (112u << 23) + 0xfff + ((magnitude >> 13) & 1)) >> 13;
    uint32_t small = bits_of(float_of(magnitude) + 0.5f) - bits_of(0.5f);
    uint32_t half = magnitude < 0x38800000 ? small : magnitude >= 0x47800000 ? 0x7c00 : normal;
    return (uint16_t)(half | (bits >> 16 & 0x8000));
}

INLINE float from_bfloat16(uint16_t upper) { return float_of((uint32_t)upper << 16); }

INLINE uint16_t to_bfloat16(float value) {
    uint32_t bits = bits_of(value);
    return (uint16_t)((bits + 0x7fff + ((bits >> 16) & 1)) >> 16);
}

/* -- Reading -------------------------------------------------------------------------------------------------------- */

/* Pointers to the sections of a body. */
struct body {
    f32 *center, *deviation, *scales; /* Valid only if the codec has that section. */
    uint8_t *values;
};

INLINE struct body split_body(enum codec codec, uint8_t *start, size_t tokens, size_t dim) {
    struct body body = {(f32 *)start, (f32 *)start + dim, (f32 *)start, start};
    if (codec == CHANNELS) body.scales += 2 * dim;
    if (codec == CHANNELS || codec == INT8) body.values = (uint8_t *)(body.scales + tokens);
    return body;
}

INLINE size_t item_size(enum codec type) { return type == FLOAT32 ? 4 : 2; }

INLINE void widen(enum codec type, const void *restrict from, f32 *restrict out, size_t count) {
    const u16 *restrict halves = from;
    if (type == FLOAT32)
        memcpy(out, from, 4 * count);
    else if (type == FLOAT16)
        for (size_t i = 0; i < count; i++) out[i] = from_float16(halves[i]);
    else
        for (size_t i = 0; i < count; i++) out[i] = from_bfloat16(halves[i]);
}

INLINE void decode_token(enum codec codec, struct body body, size_t token, f32 *restrict out, size_t dim) {
    if (codec != INT8 && codec != CHANNELS) {
        widen(codec, body.values + token * dim * item_size(codec), out, dim);
        return;
    }
    const int8_t *restrict codes = (const int8_t *)body.values + token * dim;
    const f32 *restrict center = body.center, *restrict deviation = body.deviation;
    float scale = body.scales[token];
    if (codec == INT8)
        for (size_t i = 0; i < dim; i++) out[i] = (float)codes[i] * scale;
    else
        for (size_t i = 0; i < dim; i++) out[i] = (float)codes[i] * scale * deviation[i] + center[i];
}

/* Selects `count` tokens, starting at `first` with stride `step`. */
struct rows {
    size_t first, step, count;
};

INLINE void decode_body(enum codec codec, const uint8_t *start, size_t tokens, size_t dim, struct rows rows, f32 *out) {
    struct body body = split_body(codec, (uint8_t *)start, tokens, dim);
    for (size_t i = 0; i < rows.count; i++) decode_token(codec, body, rows.first + i * rows.step, out + i * dim, dim);
}

/* -- Checking ------------------------------------------------------------------------------------------------------- */

/* The minimum and maximum of masked float bits. Magnitudes sort like their bits, with infinity and NaN last. Negative
   numbers sort above all of them unless the sign is masked out. */
struct range {
    uint32_t least, most;
};

INLINE struct range range_of(const void *numbers, size_t count, uint32_t mask) {
    const u32 *restrict bits = numbers;
    struct range range = {UINT32_MAX, 0};
    for (size_t i = 0; i < count; i++) {
        uint32_t number = bits[i] & mask;
        range.least = number < range.least ? number : range.least;
        range.most = number > range.most ? number : range.most;
    }
    return range;
}

#define MAGNITUDE 0x7fffffffu
#define INFINITY_BITS 0x7f800000u

/* Return 1 if the body passes `codecs.Body.find_error`, and 0 if it fails or every value would have to be decoded. */
INLINE int is_valid_body(enum codec codec, const uint8_t *start, size_t tokens, size_t dim) {
    struct body body = split_body(codec, (uint8_t *)start, tokens, dim);
    if (codec == FLOAT32) return range_of(start, tokens * dim, MAGNITUDE).most < INFINITY_BITS;
    if (codec == FLOAT16 || codec == BFLOAT16) {
        const u16 *restrict halves = (const u16 *)start;
        uint16_t most = 0, infinity_bits = codec == FLOAT16 ? 0x7c00 : 0x7f80;
        for (size_t i = 0; i < tokens * dim; i++) {
            uint16_t magnitude = halves[i] & 0x7fff;
            most = magnitude > most ? magnitude : most;
        }
        return most < infinity_bits;
    }
    struct range scales = range_of(body.scales, tokens, UINT32_MAX), deviations = {1, 0}, centers = {0, 0};
    double bound = float_of(scales.most) * 128.0;
    if (codec == CHANNELS) {
        deviations = range_of(body.deviation, dim, UINT32_MAX);
        centers = range_of(body.center, dim, MAGNITUDE);
        bound = bound * float_of(deviations.most) + float_of(centers.most);
    }
    return scales.least && deviations.least && scales.most < INFINITY_BITS && deviations.most < INFINITY_BITS && centers.most < INFINITY_BITS &&
           bound < FLT_MAX;
}

/* 64-bit XXH3 for inputs of more than 240 bytes, following xxhash's doc/xxhash_spec.md. */

#define CHECKSUM_BYTES_MIN 241

static const uint64_t secret[24] = {
    0xbe4ba423396cfeb8, 0x1cad21f72c81017c, 0xdb979083e96dd4de, 0x1f67b3b7a4a44072, 0x78e5c0cc4ee679cb, 0x2172ffcc7dd05a82,
    0x8e2443f7744608b8, 0x4c263a81e69035e0, 0xcb00c391bb52283c, 0xa32e531b8b65d088, 0x4ef90da297486471, 0xd8acdea946ef1938,
    0x3f349ce33f76faa8, 0x1d4f0bc7c7bbdcf9, 0x3159b4cd4be0518a, 0x647378d9c97e9fc8, 0xc3ebd33483acc5ea, 0xeb6313faffa081c5,
    0x49daf0b751dd0d17, 0x9e68d429265516d3, 0xfca1477d58be162b, 0xce31d07ad1b8f88f, 0x280416958f3acb45, 0x7e404bbbcafbd7af,
};

INLINE uint64_t word_at(const void *bytes, size_t at) {
    uint64_t word;
    memcpy(&word, (const uint8_t *)bytes + at, 8);
    return word;
}

INLINE void add_stripe(uint64_t *restrict sums, const uint8_t *restrict stripe, const uint8_t *restrict key) {
#if defined(__x86_64__) /* Compilers do not vectorize this multiplication. */
    for (int i = 0; i < 8; i += 2) {
        __m128i words = _mm_loadu_si128((const __m128i *)(stripe + 8 * i)), *sum = (__m128i *)(sums + i);
        __m128i mixed = _mm_xor_si128(words, _mm_loadu_si128((const __m128i *)(key + 8 * i)));
        __m128i product = _mm_mul_epu32(mixed, _mm_srli_epi64(mixed, 32)), swapped = _mm_shuffle_epi32(words, 0x4e);
        _mm_storeu_si128(sum, _mm_add_epi64(_mm_loadu_si128(sum), _mm_add_epi64(product, swapped)));
    }
#else
    for (int i = 0; i < 8; i++) {
        uint64_t mixed = word_at(stripe, 8 * i) ^ word_at(key, 8 * i);
        sums[i] += word_at(stripe, 8 * (i ^ 1)) + (mixed & 0xffffffff) * (mixed >> 32);
    }
#endif
}

/* XOR the two halves of a 128-bit product. Some CPUs have no 128-bit integer type. */
INLINE uint64_t multiply_fold(uint64_t one, uint64_t other) {
    uint64_t mask = 0xffffffff, low = (one & mask) * (other & mask);
    uint64_t middle = (one >> 32) * (other & mask) + (low >> 32), rest = (one & mask) * (other >> 32) + (middle & mask);
    return (rest << 32 | (low & mask)) ^ ((one >> 32) * (other >> 32) + (middle >> 32) + (rest >> 32));
}

INLINE uint64_t checksum(const uint8_t *data, size_t bytes) {
    uint64_t sums[8] = {
        0xc2b2ae3d,         0x9e3779b185ebca87, 0xc2b2ae3d27d4eb4f, 0x165667b19e3779f9,
        0x85ebca77c2b2ae63, 0x85ebca77,         0x27d4eb2f165667c5, 0x9e3779b1,
    };
    const uint8_t *key = (const uint8_t *)secret;
    size_t stripes = (bytes - 1) / 64;
    for (size_t i = 0; i < stripes; i++) {
        add_stripe(sums, data + 64 * i, key + 8 * (i % 16));
        if (i % 16 == 15)
            for (int k = 0; k < 8; k++) sums[k] = (sums[k] ^ sums[k] >> 47 ^ secret[16 + k]) * 0x9e3779b1;
    }
    add_stripe(sums, data + bytes - 64, key + 121);
    uint64_t sum = bytes * 0x9e3779b185ebca87;
    for (int i = 0; i < 8; i += 2)
        sum += multiply_fold(sums[i] ^ word_at(key, 11 + 8 * i), sums[i + 1] ^ word_at(key, 19 + 8 * i));
    sum = (sum ^ sum >> 37) * 0x165667919e3779f9;
    return sum ^ sum >> 32;
}

/* -- Writing -------------------------------------------------------------------------------------------------------- */

/* Quantize one token as `quantization.py` describes. Return 0 if it contains a NaN or an infinity. */
INLINE int quantize_token(const f32 *restrict values, int8_t *restrict codes, f32 *scale_out, size_t dim) {
    int32_t most = 0, least = INT32_MAX; /* Magnitudes sort like their bits, with infinity and NaN last. */
    for (size_t i = 0; i < dim; i++) {
        int32_t magnitude = (int32_t)(bits_of(values[i]) & 0x7fffffff);
        most = magnitude > most ? magnitude : most;
        least = magnitude < least ? magnitude : least;
    }
    if (most >= 0x7f800000) return 0;
    float largest = float_of((uint32_t)most), scale = largest / 127.0f;
    if (scale < 0x1p-126f) scale = 0x1p-126f;
    if (scale * 127.0f == INFINITY) scale = float_of(bits_of(scale) - 1);
    if (most == least) scale = most ? largest : 1.0f;
    *scale_out = scale;
    for (size_t i = 0; i < dim; i++) {
        float rounded = (values[i] / scale + 0x1.8p23f) - 0x1.8p23f; /* Round to nearest, ties to even. */
        codes[i] = (int8_t)(int32_t)rounded;
    }
    return 1;
}

INLINE void narrow(enum codec type, const f32 *restrict values, void *restrict out, size_t count) {
    u16 *restrict halves = out;
    if (type == FLOAT32)
        memcpy(out, values, 4 * count);
    else if (type == FLOAT16)
        for (size_t i = 0; i < count; i++) halves[i] = to_float16(values[i]);
    else
        for (size_t i = 0; i < count; i++) halves[i] = to_bfloat16(values[i]);
}

INLINE void convert_values(enum codec type, const uint8_t *values, enum codec out_type, uint8_t *out, size_t count) {
    float some[1024];
    for (size_t start = 0; start < count; start += 1024) {
        size_t size = count - start < 1024 ? count - start : 1024;
        widen(type, values + start * item_size(type), some, size);
        narrow(out_type, some, out + start * item_size(out_type), size);
    }
}

/* Return the weighted squared distance between two tokens. */
INLINE double distance(const f32 *restrict one, const f32 *restrict other, const f32 *restrict weights, size_t dim) {
    double sum = 0;
    for (size_t start = 0; start < dim; start += SUMMED_AS_FLOAT32) {
        size_t end = dim - start < SUMMED_AS_FLOAT32 ? dim : start + SUMMED_AS_FLOAT32;
        float part = 0;
#pragma omp simd reduction(+ : part)
        for (size_t i = start; i < end; i++) part += (one[i] - other[i]) * (one[i] - other[i]) * weights[i];
        sum += part;
    }
    return sum;
}

struct features {
    enum codec type; /* FLOAT32, FLOAT16 or BFLOAT16 */
    const uint8_t *values;
    size_t tokens, dim;
};

/* Per-channel and per-token statistics. See `fidelity.py`. */
struct channels {
    f32 *center, *deviation, *weights; /* (dim,) */
    double *lengths;                   /* (tokens,) */
};

/* Return a token's values as float32, converting them into `scratch` if necessary. */
INLINE const f32 *load_token(struct features input, size_t token, float *scratch) {
    const uint8_t *values = input.values + token * input.dim * item_size(input.type);
    if (input.type == FLOAT32) return (const f32 *)values;
    widen(input.type, values, scratch, input.dim);
    return scratch;
}

/* Compute each channel's mean or, if `center` is given, its variance. Float32 sums depend on their order, so this follows
   numpy: it sums each run of `chunk` tokens and then adds the partial sums. */
INLINE void mean(struct features input, const f32 *restrict center, size_t chunk, f32 *restrict out, float *scratch) {
    size_t dim = input.dim;
    float *restrict sums = scratch + dim;
    for (size_t start = 0; start < input.tokens; start += chunk) {
        for (size_t t = start; t < input.tokens && t < start + chunk; t++) {
            const f32 *restrict values = load_token(input, t, scratch);
            if (t == start) memset(sums, 0, 4 * dim);
            if (center)
                for (size_t i = 0; i < dim; i++) sums[i] += (values[i] - center[i]) * (values[i] - center[i]);
            else
                for (size_t i = 0; i < dim; i++) sums[i] += values[i];
        }
        for (size_t i = 0; i < dim; i++) out[i] = start == 0 ? sums[i] : out[i] + sums[i];
    }
    for (size_t i = 0; i < dim; i++) out[i] /= (float)input.tokens;
}

/* Fill in `channels`. Return 0 if float32 is too imprecise or a value is not finite. `scratch` holds 2 * dim values. */
INLINE int measure_channels(struct features input, size_t chunk, struct channels channels, float *scratch) {
    f32 *restrict center = channels.center, *restrict deviation = channels.deviation, *restrict weights = channels.weights;
    size_t dim = input.dim;
    int is_precise = 1;
    mean(input, NULL, chunk, center, scratch);
    mean(input, center, chunk, deviation, scratch);
    for (size_t i = 0; i < dim; i++) {
        float off = sqrtf(deviation[i]), least = fabsf(center[i]) * CONSTANT_FRACTION;
        is_precise &= (off > least) & (off > SMALL) & (off <= LARGE);
        deviation[i] = off;
        weights[i] = 1 / (off * off);
    }
    if (!is_precise) return 0;
    for (size_t t = 0; t < input.tokens; t++)
        channels.lengths[t] = distance(load_token(input, t, scratch), center, weights, dim);
    return 1;
}

/* Encode features into a body that already contains any centers and deviations. Return the worst token's relative squared
   error: 0 only if bit-exact, infinity on overflow, and -1 for non-finite input. Stop once it exceeds `error_max`.
   `scratch` holds 3 * dim values. */
INLINE double encode_body(
    struct features input, enum codec codec, uint8_t *start, const f32 *weights, const double *lengths, double error_max, float *scratch
) {
    size_t dim = input.dim;
    struct body body = split_body(codec, start, input.tokens, dim);
    float *restrict other = scratch + dim, *restrict narrowed = scratch + 2 * dim;
    double largest = 0;
    int is_same = 1;
    for (size_t t = 0; t < input.tokens && largest <= error_max; t++) {
        const f32 *restrict row = load_token(input, t, scratch);
        if (codec == CHANNELS)
            for (size_t i = 0; i < dim; i++) other[i] = (row[i] - body.center[i]) / body.deviation[i];
        if (codec != INT8 && codec != CHANNELS)
            narrow(codec, row, body.values + t * dim * item_size(codec), dim);
        else if (!quantize_token(codec == INT8 ? row : other, (int8_t *)body.values + t * dim, body.scales + t, dim))
            return -1;
        decode_token(codec, body, t, other, dim);
        is_same = is_same && !memcmp(other, row, 4 * dim);
        double off = distance(other, row, weights, dim);
        if (input.type != FLOAT32) { /* Callers that read the original dtype see a second rounding. */
            narrow(input.type, other, narrowed, dim);
            widen(input.type, narrowed, other, dim);
            double rounded_off = distance(other, row, weights, dim);
            off = rounded_off > off ? rounded_off : off;
        }
        if (!(off < INFINITY)) return INFINITY;
        double error = off == 0 ? 0 : off < lengths[t] ? off / lengths[t] : 1;
        largest = error > largest ? error : largest;
    }
    return largest == 0 && !is_same ? 0x1p-1022 : largest;
}

/* -- Pixels ---------------------------------------------------------------------------------------------------------- */

/* Convert `count` RGB pixels that are `step` bytes apart to packed BGR. */
INLINE void swap_channels(const uint8_t *restrict rgb, size_t step, uint8_t *restrict bgr, size_t count) {
    for (size_t i = 0; i < count; i++) {
        bgr[3 * i] = rgb[step * i + 2];
        bgr[3 * i + 1] = rgb[step * i + 1];
        bgr[3 * i + 2] = rgb[step * i];
    }
}

/* -- Runtime CPU dispatch  ------------------------------------------------------------------------------------------ */

/* x86-64 CPUs without AVX2 are still in use. On other architectures, the compiler's baseline SIMD is used. */
#if defined(__x86_64__)
#define AVX2 __attribute__((target("avx2")))

static int has_avx2(void) {
    unsigned a, b, c, d, states;
    if (!__get_cpuid(1, &a, &b, &c, &d) || !(c & bit_OSXSAVE) || !(c & bit_AVX)) return 0;
    __asm__("xgetbv" : "=a"(states), "=d"(d) : "c"(0)); /* Check that the OS saves the YMM registers. */
    return (states & 6) == 6 && __get_cpuid_count(7, 0, &a, &b, &c, &d) && (b & bit_AVX2);
}
#else
#define AVX2
static int has_avx2(void) { return 0; }
#endif

#define FOR_EACH_PROCESSOR(type, name, parameters, arguments)             \
    static type name##_baseline parameters { return name arguments; }     \
    AVX2 static type name##_by_avx2 parameters { return name arguments; } \
    static type(*name##_fastest) parameters = name##_baseline;

FOR_EACH_PROCESSOR(
    void, decode_body, (enum codec codec, const uint8_t *start, size_t tokens, size_t dim, struct rows rows, f32 *out),
    (codec, start, tokens, dim, rows, out)
)
FOR_EACH_PROCESSOR(
    int, is_valid_body, (enum codec codec, const uint8_t *start, size_t tokens, size_t dim), (codec, start, tokens, dim)
)
FOR_EACH_PROCESSOR(uint64_t, checksum, (const uint8_t *data, size_t bytes), (data, bytes))
FOR_EACH_PROCESSOR(
    int, measure_channels, (struct features input, size_t chunk, struct channels channels, float *scratch),
    (input, chunk, channels, scratch)
)
FOR_EACH_PROCESSOR(
    double, encode_body,
    (struct features input, enum codec codec, uint8_t *start, const f32 *weights, const double *lengths, double error_max, float *scratch),
    (input, codec, start, weights, lengths, error_max, scratch)
)
FOR_EACH_PROCESSOR(
    void, convert_values, (enum codec type, const uint8_t *values, enum codec out_type, uint8_t *out, size_t count),
    (type, values, out_type, out, count)
)

/* `step` is 3 or 4. It must be a constant for the loop to be vectorized. */
static void swap_channels_baseline(const uint8_t *rgb, size_t step, uint8_t *bgr, size_t count) {
    if (step == 3)
        swap_channels(rgb, 3, bgr, count);
    else
        swap_channels(rgb, 4, bgr, count);
}

AVX2 static void swap_channels_by_avx2(const uint8_t *rgb, size_t step, uint8_t *bgr, size_t count) {
#if defined(__x86_64__) /* Compilers do not find this shuffle. It converts four pixels, but touches up to six. */
    __m128i order = step == 3 ? _mm_setr_epi8(2, 1, 0, 5, 4, 3, 8, 7, 6, 11, 10, 9, 0, 0, 0, 0)
                              : _mm_setr_epi8(2, 1, 0, 6, 5, 4, 10, 9, 8, 14, 13, 12, 0, 0, 0, 0);
    for (; count >= 6; count -= 4, rgb += 4 * step, bgr += 12)
        _mm_storeu_si128((__m128i *)bgr, _mm_shuffle_epi8(_mm_loadu_si128((const __m128i *)rgb), order));
#endif
    swap_channels(rgb, step, bgr, count);
}

static void (*swap_channels_fastest)(const uint8_t *, size_t, uint8_t *, size_t) = swap_channels_baseline;

static void choose_fastest(void) {
    if (!has_avx2()) return;
    decode_body_fastest = decode_body_by_avx2;
    is_valid_body_fastest = is_valid_body_by_avx2;
    checksum_fastest = checksum_by_avx2;
    measure_channels_fastest = measure_channels_by_avx2;
    encode_body_fastest = encode_body_by_avx2;
    convert_values_fastest = convert_values_by_avx2;
    swap_channels_fastest = swap_channels_by_avx2;
}
