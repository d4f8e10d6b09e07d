/* Instantiates the operations of `kernel.h` for the kernel that includes this file. The order matters. */

#include "prefetch.h"
#include "rows.h"

#include "matmul.h"
#if SWAPS_FULL_RANGE
#include "swapped.h"
#endif

#include "attention.h"
#include "linear.h"
#include "resample.h"
