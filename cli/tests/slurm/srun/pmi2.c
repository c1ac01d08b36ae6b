/* With two ranks on each of two nodes, prints a value from the other node and an attribute of this one. */
#include <slurm/pmi2.h>
#include <stdio.h>

int main(void) {
    const char *keys[] = {"k0", "k1", "k2", "k3"}, *values[] = {"a;0", "b=1", "c 2", "d;;3"};
    int spawned, size, rank, app, length, found;
    char job[256], value[64], attribute[64];
    PMI2_Init(&spawned, &size, &rank, &app);
    PMI2_Job_GetId(job, sizeof job);
    PMI2_KVS_Put(keys[rank], values[rank]);
    PMI2_KVS_Fence();
    PMI2_KVS_Get(job, PMI2_ID_NULL, keys[(rank + 2) % size], value, sizeof value, &length);
    if (rank % 2) PMI2_Info_PutNodeAttr("last", keys[rank]);
    PMI2_Info_GetNodeAttr("last", attribute, sizeof attribute, &found, 1);
    printf("%d %s %s\n", rank, value, attribute);
    return PMI2_Finalize();
}
