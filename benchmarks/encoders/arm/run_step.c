/* Runs one operation on zeros with this CPU's fastest kernel. No kernel branches on its data.

   run_step linear PRECISION ROWS INPUTS TRANSFORM IS_RESIDUAL IS_FULL_RANGE OUTPUTS
   run_step attend PRECISION TOKENS HEAD_DIM HEADS */

#include <stdlib.h>
#include <string.h>

#include "kernel.h"

static float values[1 << 21], out[1 << 20], packed[1 << 20], coefficients[COEFFICIENTS] = {1};

int main(int argc, char **argv) {
    int n[7] = {0};
    for (int i = 2; i < argc; i++) n[i - 2] = atoi(argv[i]);
    Candidate candidates[CANDIDATES_MAX], *best = candidates;
    list_candidates(candidates);
    while (!best->is_supported) best++;
    Pool *pool = pool_create(1);
    if (!strcmp(argv[1], "attend")) return !best->kernel->attend(pool, &(Attention){n[0], n[1], n[1], n[3], n[2], values}, out);
    Linear layer = {.precision = n[0], .is_residual = n[4], .is_full_range = n[5], .outputs = n[6]};
    point_at_arrays(&layer, n[2], packed);
    return !best->kernel->linear(pool, &(Input){n[1], n[2], n[3], values, coefficients}, &layer, out);
}
