/* Prints the sum of all ranks plus one each, and the number of ranks on this node. With an argument, rank 1 aborts. */
#include <mpi.h>
#include <stdio.h>

int main(int argc, char **argv) {
    int rank, sum, local;
    MPI_Comm node;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    if (argc > 1 && rank == 1) MPI_Abort(MPI_COMM_WORLD, 7);
    rank++;
    MPI_Allreduce(&rank, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    MPI_Comm_split_type(MPI_COMM_WORLD, MPI_COMM_TYPE_SHARED, 0, MPI_INFO_NULL, &node);
    MPI_Comm_size(node, &local);
    printf("sum %d local %d\n", sum, local);
    return MPI_Finalize();
}
