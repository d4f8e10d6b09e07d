/* Lock-free reads from a local node's shared memory. `shared_memory.py` describes the layout. */

#define CHAINS_AT 65536
#define CHAIN_MAX 32
#define TRIES 3
#define RING_WORD 8
#define RING 512
#define PAGE_BYTES 8192
#define PREFETCH_KEYS 2
#define PREFETCH_BYTES 1024

struct entry {
    uint64_t seq, next, at, bytes;
    uint32_t tokens, dim, body_at;
    uint8_t codec, compression, type, spare;
    double fidelity;
    uint32_t note_bytes, spare2;
    uint8_t key[64];
};

#define METADATA_BYTES 64 /* The part of an entry that precedes its key. */

static inline uint64_t load(const uint64_t *word) { return __atomic_load_n(word, __ATOMIC_ACQUIRE); }

/* Seqlock: an unchanged sequence number means that the preceding reads were consistent. */
static inline int is_same(const struct entry *entry, uint64_t seq) {
    __atomic_thread_fence(__ATOMIC_ACQUIRE);
    return load(&entry->seq) == seq;
}

/* Return the head of the hash chain of `key`, or NULL if the header is invalid. */
static const uint64_t *find_chain(const uint8_t *memory, size_t bytes, const uint8_t *key) {
    uint64_t chains = ((const uint64_t *)memory)[1], words[8], sum = 0;
    memcpy(words, key, 64);
    for (int i = 0; i < 8; i++) sum += words[i];
    return chains && chains <= (bytes - CHAINS_AT) / 8 ? (const uint64_t *)(memory + CHAINS_AT) + sum % chains : NULL;
}

/* Return the entry with this index, or NULL if there is none. */
static const struct entry *entry_at(const uint8_t *memory, size_t bytes, uint64_t number) {
    uint64_t entries_at = ((const uint64_t *)memory)[2];
    if (!number || entries_at > bytes || entries_at % 8 || number >= (bytes - entries_at) / sizeof(struct entry)) return NULL;
    return (const struct entry *)(memory + entries_at) + number;
}

/* Find `key` and copy its metadata to `meta`, with the entry index in place of `next`. Return NULL on a miss. */
static const struct entry *find_entry(const uint8_t *memory, size_t bytes, const uint8_t *key, struct entry *meta) {
    const uint64_t *chain = find_chain(memory, bytes, key);
    uint64_t number = chain ? load(chain) : 0;
    const struct entry *entry;
    for (int i = 0; i < CHAIN_MAX && (entry = entry_at(memory, bytes, number)); i++) {
        uint64_t seq = load(&entry->seq);
        if (!(seq & 1) && !memcmp(entry->key, key, 64)) {
            memcpy(meta, entry, METADATA_BYTES);
            if (!is_same(entry, seq)) return NULL;
            meta->seq = seq;
            meta->next = number;
            return entry;
        }
        number = load(&entry->next);
    }
    return NULL;
}

/* Decode the features of `key` into `out`. Return 0 unless they are present, have this shape and have no note. */
static int read_one(
    const uint8_t *memory, size_t bytes, const uint8_t *key, double min_fidelity, size_t tokens, size_t dim, float *out,
    struct entry *meta
) {
    for (int i = 0; i < TRIES; i++) {
        const struct entry *entry = find_entry(memory, bytes, key, meta);
        if (!entry) return 0;
        if (meta->tokens != tokens || meta->dim != dim || meta->compression || meta->note_bytes) return 0;
        if (meta->fidelity < min_fidelity || meta->codec > CHANNELS) return 0;
        if (meta->at > bytes || meta->bytes > bytes - meta->at || meta->body_at > meta->bytes) return 0;
        if ((size_t)body_bytes(meta->codec, tokens, dim) != meta->bytes - meta->body_at) return 0;
        const uint8_t *body = memory + meta->at + meta->body_at;
        decode_body_fastest(meta->codec, body, tokens, dim, (struct rows){0, 1, tokens}, out);
        if (is_same(entry, meta->seq)) return 1;
    }
    return 0;
}

/* A lookup has three dependent cache misses: the chain, the entry and the payload. This overlaps them across a batch, by
   running each step for a different one of the keys that follow `current`. */
static void prefetch_ahead(const uint8_t *memory, size_t bytes, const uint8_t *keys, Py_ssize_t count, Py_ssize_t current) {
    for (int step = 0; step < 3; step++) {
        Py_ssize_t index = current + (3 - step) * PREFETCH_KEYS;
        if (index < 0 || index >= count) continue;
        const uint64_t *chain = find_chain(memory, bytes, keys + 64 * index);
        const struct entry *entry = step && chain ? entry_at(memory, bytes, load(chain)) : NULL;
        if (step == 0) {
            __builtin_prefetch(chain);
        } else if (step == 1 && entry) {
            __builtin_prefetch(entry);
            __builtin_prefetch(entry->key);
        } else if (entry) {
            uint64_t at = load(&entry->at), size = load(&entry->bytes);
            for (uint64_t i = 0; at < bytes && i < size && i < PREFETCH_BYTES; i += 64) __builtin_prefetch(memory + at + i);
        }
    }
}

/* Record an access in this client's page, where the node reads it. */
static void record_access(uint64_t *page, const struct entry *meta) {
    uint64_t count = __atomic_fetch_add(page, 1, __ATOMIC_RELAXED);
    page[RING_WORD + count % RING] = meta->next << 32 | (meta->seq & 0xffffffff);
}

static PyObject *has_shared(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_buffer views[2];
    struct entry meta;
    if (!check_arg_count("has_shared", count, 2)) return NULL;
    struct buffer_spec specs[] = {{args[0], "memory", PyBUF_SIMPLE, -1}, {args[1], "key", PyBUF_SIMPLE, 64}};
    if (!acquire_buffers(specs, views, 2)) return NULL;
    int is_found = views[0].len >= CHAINS_AT && find_entry(views[0].buf, views[0].len, views[1].buf, &meta);
    release(views, 2);
    return PyBool_FromLong(is_found);
}

static PyObject *read_shared(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Py_ssize_t shape[2];
    Py_buffer views[5];
    if (!check_arg_count("read_shared", count, 8) || !parse_integers(args + 4, 2, shape)) return NULL;
    double min_fidelity = PyFloat_AsDouble(args[3]);
    if (PyErr_Occurred()) return NULL;
    Py_ssize_t tokens = shape[0], dim = shape[1], found = 0;
    if (body_bytes(FLOAT32, tokens, dim) < 0) return NULL;
    struct buffer_spec specs[] = {
        {args[0], "memory", PyBUF_SIMPLE, -1}, {args[1], "page", PyBUF_WRITABLE, PAGE_BYTES},
        {args[2], "keys", PyBUF_SIMPLE, -1}, {args[6], "out", PyBUF_WRITABLE, -1}, {args[7], "facts", PyBUF_WRITABLE, -1},
    };
    if (!acquire_buffers(specs, views, 5)) return NULL;
    Py_ssize_t keys = views[2].len / 64, values = tokens * dim;
    if (views[0].len < CHAINS_AT || views[2].len % 64 || views[3].len / 4 != keys * values || views[4].len != keys * METADATA_BYTES)
        PyErr_Format(PyExc_ValueError, "%zd keys and buffers of other sizes", keys);
    else
        RUN(keys * values, for (Py_ssize_t i = keys > 1 ? -3 * PREFETCH_KEYS : 0; i < keys; i++) {
            prefetch_ahead(views[0].buf, views[0].len, views[2].buf, keys, i);
            if (i < 0) continue;
            struct entry meta = {0}; /* It stays zero if the key is absent. */
            const uint8_t *key = (const uint8_t *)views[2].buf + 64 * i;
            float *out = (float *)views[3].buf + i * values;
            if (read_one(views[0].buf, views[0].len, key, min_fidelity, tokens, dim, out, &meta)) {
                record_access(views[1].buf, &meta);
                found++;
            } else {
                meta.next = 0;
            }
            memcpy((uint8_t *)views[4].buf + METADATA_BYTES * i, &meta, METADATA_BYTES);
        });
    release(views, 5);
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(found);
}
