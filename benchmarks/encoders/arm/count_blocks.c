/* A QEMU plugin that prints each translated block's address, length and execution count to standard error. */

#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>

/* Distributions do not package QEMU's plugin header. */
void qemu_plugin_register_vcpu_tb_trans_cb(uint64_t id, void (*callback)(uint64_t, void *));
void qemu_plugin_register_vcpu_tb_exec_cb(void *code, void (*callback)(unsigned, void *), int flags, void *data);
void qemu_plugin_register_atexit_cb(uint64_t id, void (*callback)(uint64_t, void *), void *data);
uint64_t qemu_plugin_tb_vaddr(void *code);
size_t qemu_plugin_tb_n_insns(void *code);

int qemu_plugin_version = PLUGIN_VERSION;

enum { BLOCKS_MAX = 1 << 16 };

typedef struct {
    unsigned long address, length, runs;
} Block;

static Block blocks[BLOCKS_MAX];
static int count;

static void count_run(unsigned cpu, void *block) { ((Block *)block)->runs++; }

static void add_block(uint64_t id, void *code) {
    if (count == BLOCKS_MAX) abort();
    blocks[count] = (Block){qemu_plugin_tb_vaddr(code), qemu_plugin_tb_n_insns(code), 0};
    qemu_plugin_register_vcpu_tb_exec_cb(code, count_run, 0, &blocks[count++]);
}

static void report(uint64_t id, void *unused) {
    for (Block *block = blocks; block < blocks + count; block++)
        fprintf(stderr, "%lu %lu %lu\n", block->address, block->length, block->runs);
}

int qemu_plugin_install(uint64_t id, void *info, int argc, char **argv) {
    qemu_plugin_register_vcpu_tb_trans_cb(id, add_block);
    qemu_plugin_register_atexit_cb(id, report, NULL);
    return 0;
}
