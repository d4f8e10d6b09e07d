/* A linear layer runs as two parallel jobs: quantizing the input's rows, then multiplying them by the weights. */

enum {
    QUANTIZE_TASK_ROWS = 8,
    MULTIPLY_TASK_PANELS = 2,
    BLOCK_BYTES = 256 << 10, /* A block of rows stays in the L2 cache while the weights stream past it. */
    CACHE_LINE = 64,
};

typedef struct {
    const Input *input;
    const Linear *layer;
    float *out;
    float *row_buffers; /* (threads, width) */
    Rows rows;
    int width, block_rows, tasks_per_block;
} LinearJob;

FUNCTION void quantize_input(const void *argument, int task, int thread) {
    const LinearJob *job = argument;
    const float *center = job->layer->center, *gain = job->layer->gain;
    float *row = job->row_buffers + thread * job->width;
    int first = task * QUANTIZE_TASK_ROWS;
    int end = smaller(first + QUANTIZE_TASK_ROWS, round_up(job->input->rows, TILE_ROWS));
    for (int index = first; index < end; index++) {
        read_row(job->input, smaller(index, job->input->rows - 1), row); /* The last row also fills its tile. */
        for (ptrdiff_t i = 0; i < job->width; i += LANES)
            store(row + i, (load(row + i) - load(center + i)) * load(gain + i));
        if (job->rows.precision == INT8)
            for (int at = 0; at < job->width; at += GROUP) rotate(row + at);
        quantize_row(&job->rows, index, row);
    }
}

/* Compute PANEL outputs from `column` on, for the rows from `first` to `end`. */
INLINE void multiply_panel(const LinearJob *job, int first, int end, int column) {
    const Linear *layer = job->layer;
    const Rows *rows = &job->rows;
    ptrdiff_t row_bytes = job->width * layer->precision, outputs = layer->outputs;
    const char *panel = layer->weights + column * row_bytes;
    Words excess[WIDTH_MAX / GROUP * PANEL_VECTORS];
    for (int s = 0; s < rows->span_count && layer->precision != FLOAT32; s++)
        measure_panel_excess(layer->precision, panel + s * PANEL * rows->span_bytes, rows->span_bytes,
                             excess + s * PANEL_VECTORS);

    /* Each tile prefetches its share of the next panel. */
    uintptr_t upcoming = (uintptr_t)(panel + PANEL * row_bytes);
    int lines = divide_up(PANEL * row_bytes / CACHE_LINE, divide_up(end - first, TILE_ROWS));
    for (int row = first; row < end; row += TILE_ROWS) {
        float *out = job->out + row * outputs + column;
        for (int i = 0; i < lines; i++, upcoming += CACHE_LINE) __builtin_prefetch((const void *)upcoming, 0, 2);
        UNROLLED(r, TILE_ROWS) if (row + r < end) __builtin_prefetch(out + r * outputs, 1);
        Tile tile;
        multiply(rows, row, panel, excess, tile);
        UNROLLED(j, PANEL_VECTORS) {
            Floats scale = load(layer->scale + column + j * LANES), bias = load(layer->bias + column + j * LANES);
            UNROLLED(r, TILE_ROWS) tile[r][j] = tile[r][j] * scale + bias;
        }
        store_tile(tile, out, outputs, end - row, outputs - column, layer->is_residual);
    }
}

FUNCTION void multiply_block(const void *argument, int task, int thread) {
    const LinearJob *job = argument;
    int first = task / job->tasks_per_block * job->block_rows, end = smaller(first + job->block_rows, job->input->rows);
    int column = task % job->tasks_per_block * MULTIPLY_TASK_PANELS * PANEL;
    for (int i = 0; i < MULTIPLY_TASK_PANELS && column < job->layer->outputs; i++, column += PANEL)
        multiply_panel(job, first, end, column);
}

FUNCTION int linear(Pool *pool, const Input *input, const Linear *layer, float *out) {
    int width = round_up(input->width, GROUP), row_bytes = width * layer->precision, threads = pool_threads(pool);
    int span_count = layer->precision == INT16 ? width / GROUP : 1;
    int64_t rows = round_up(input->rows, TILE_ROWS);
    int64_t sizes[] = {rows * row_bytes, rows * span_count * sizeof(Span), threads * width * sizeof(float)};
    void *parts[3];
    if (!pool_reserve(pool, 3, sizes, parts)) return 0;

    /* Up to four threads get their own blocks. More blocks would be too short to amortize reading the weights. */
    int blocks = round_up((int)(sizes[0] / BLOCK_BYTES) + 1, smaller(threads, 4));
    LinearJob job = {
        .input = input,
        .layer = layer,
        .out = out,
        .row_buffers = parts[2],
        .rows = {layer->precision, span_count, row_bytes / span_count, row_bytes, parts[0], parts[1]},
        .width = width,
        .block_rows = round_up(divide_up(input->rows, blocks), TILE_ROWS),
        .tasks_per_block = divide_up(layer->outputs, MULTIPLY_TASK_PANELS * PANEL),
    };
    pool_run(pool, quantize_input, &job, divide_up(input->rows, QUANTIZE_TASK_ROWS));
    pool_run(pool, multiply_block, &job, divide_up(input->rows, job.block_rows) * job.tasks_per_block);
    return 1;
}

FUNCTION int transform(Pool *pool, const Input *input, float *out) {
    int64_t size = round_up(input->width, GROUP) * sizeof(float);
    void *row;
    if (!pool_reserve(pool, 1, &size, &row)) return 0;
    for (ptrdiff_t index = 0; index < input->rows; index++) {
        read_row(input, index, row);
        memcpy(out + index * input->width, row, sizeof(float) * input->width);
    }
    return 1;
}
