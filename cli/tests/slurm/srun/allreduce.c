/* Prints the sum of all ranks plus one each, and the number of ranks on this node. With an argument, rank 1 aborts. */
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

int main(int argc, char **argv) {
    int rank, sum, local;
    MPI_Comm node;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    int term = rank + 1;
    MPI_Allreduce(&term, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &node);
    MPI_Comm_size(node, &local);
    printf("sum %d local %d\n", sum, local);
    fflush(stdout);
    if (argc > 1 && rank == 1) MPI_Abort(MPI_COMM_WORLD, 7);
    while (argc > 1) pause();
    return MPI_Finalize();
}
