/* Executes the two VNNI instructions in a SIGILL handler, so that CPUs without them can run the kernels' real machine
   code. QEMU has neither. Only the forms with three registers and no mask are decoded. Linux on x86-64 only. */

#define _GNU_SOURCE
#include <cpuid.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <ucontext.h>

/* The components of the XSAVE area, in which the handler finds the registers. */
enum { XMM = 1, YMM_HIGH = 2, ZMM_HIGH = 6, ZMM_16_TO_31 = 7, COMPONENTS, SAVED_BITMAP_OFFSET = 512 };
static unsigned offsets[COMPONENTS] = {[XMM] = 160}, sizes[COMPONENTS] = {[XMM] = 256};

/* Locate one 32-bit lane of a register. */
static void *find_lane(uint8_t *area, int number, int lane) {
    int component = number >= 16 ? ZMM_16_TO_31 : lane >= 8 ? ZMM_HIGH : lane >= 4 ? YMM_HIGH : XMM;
    int lanes = sizes[component] / 16 / 4;
    if (!(area[SAVED_BITMAP_OFFSET] >> component & 1)) { /* A component that is all zeros need not have been saved. */
        memset(area + offsets[component], 0, sizes[component]);
        area[SAVED_BITMAP_OFFSET] |= 1 << component;
    }
    return area + offsets[component] + 4 * (number % 16 * lanes + lane % lanes);
}

static void emulate(int signal, siginfo_t *info, void *context) {
    mcontext_t *machine = &((ucontext_t *)context)->uc_mcontext;
    uint8_t *code = info->si_addr, *area = (uint8_t *)machine->fpregs;
    int is_evex = code[0] == 0x62, opcode = code[3 + is_evex], operands = code[4 + is_evex];
    int is_expected = is_evex ? (code[1] & 15) == 2 && !(code[3] & 0x97) : code[0] == 0xc4 && (code[1] & 31) == 2;
    int lanes = is_evex ? 4 << (code[3] >> 5 & 3) : 8;
    if (!is_expected || (code[2] & 0x87) != 5 || (opcode != 0x50 && opcode != 0x52) || operands >> 6 != 3) abort();
    int to = (operands >> 3 & 7) | !(code[1] & 0x80) << 3 | (is_evex && !(code[1] & 0x10)) << 4;
    int left = (~code[2] >> 3 & 15) | (is_evex && !(code[3] & 8)) << 4;
    int right = (operands & 7) | !(code[1] & 0x20) << 3 | (is_evex && !(code[1] & 0x40)) << 4;
    for (int lane = 0; lane < lanes; lane++) {
        void *a = find_lane(area, left, lane), *b = find_lane(area, right, lane);
        uint32_t sum = 0;
        if (opcode == 0x50) for (int i = 0; i < 4; i++) sum += ((uint8_t *)a)[i] * ((int8_t *)b)[i]; /* vpdpbusd */
        else for (int i = 0; i < 2; i++) sum += ((int16_t *)a)[i] * ((int16_t *)b)[i];               /* vpdpwssd */
        *(uint32_t *)find_lane(area, to, lane) += sum;
    }
    machine->gregs[REG_RIP] += 5 + is_evex;
}

__attribute__((constructor)) static void install(void) {
    unsigned ecx, edx;
    for (int i = YMM_HIGH; i < COMPONENTS; i++) __cpuid_count(13, i, sizes[i], offsets[i], ecx, edx);
    sigaction(SIGILL, &(struct sigaction){.sa_sigaction = emulate, .sa_flags = SA_SIGINFO}, NULL);
}
