#!/bin/bash
# A swarm as a SLURM job array, with one node per task. With `p2pnode` on the PATH:
#
#     sbatch deploy/p2pnode.sbatch                    # daemons that learn to read digits
#     sbatch deploy/p2pnode.sbatch python train.py    # a script that calls p2pnode.join
#
# Two minutes before its time limit, a task saves its model and requeues itself; `scancel` ends it.
# It then resumes its run, for which a script must pass resume_step.
# On SIGTERM a script must call sys.exit() or swarm.suspend(), because
# swarm.close() finishes the run. The run has a name, so a later start only gets its final model.
# The tasks share $SWARM_DIR (default: ./swarm), which must be visible on all machines.
# docs/how-to/deployment.md explains the rest, and how far this file was tested.

#SBATCH --job-name=p2pnode
#SBATCH --array=0-2
#SBATCH --cpus-per-task=4
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append

set -u
task=$SLURM_ARRAY_TASK_ID
shard=$((task - SLURM_ARRAY_TASK_MIN))
if [ $# -eq 0 ]; then
    set -- p2pnode run --task digits --shard-index $shard --shard-count "$SLURM_ARRAY_TASK_COUNT"
fi

swarm_dir=${SWARM_DIR:-$PWD/swarm}
invitations=$swarm_dir/invitations
(umask 077 && mkdir -p "$invitations") || exit
export P2PNODE_DATA_DIR=$swarm_dir/node-$task
export P2PNODE_RUN=${P2PNODE_RUN:-main}
export P2PNODE_MDNS=false P2PNODE_UPNP=false

# Every task publishes an invitation with its current address. So tasks find each other after a
# requeue, and a creator that has lost its directory rejoins instead of creating a second swarm.
newest_invitations() {
    (cd "$invitations" && ls -t | grep -vx "$task" | head -n 8 | xargs cat | paste -sd,)
}
until P2PNODE_JOIN=$(newest_invitations); [ -n "$P2PNODE_JOIN" ] || [ $shard -eq 0 ]; do
    sleep 2 # The first task creates the swarm.
done
export P2PNODE_JOIN

# Only the creator can sign an invitation. The other tasks pass on the one that they were given.
invite() {
    p2pnode invite --uses 1000 --expires 52w || p2pnode invite
}
publish_invitation() {
    until p2pnode status && invite >"$invitations/.$task"; do
        sleep 5
    done
    mv "$invitations/.$task" "$invitations/$task"
}

# The job ends with this shell, so it must outlive a signal until the node has saved its model.
is_time_up=false
trap : TERM INT HUP USR2
trap 'is_time_up=true; kill -TERM $node' USR1
"$@" &
node=$!
publish_invitation >/dev/null 2>&1 &
publisher=$!

while kill -0 $node 2>/dev/null; do
    wait $node # A signal interrupts this.
done
wait $node
status=$?
kill $publisher 2>/dev/null
if $is_time_up; then
    exec scontrol requeue "${SLURM_ARRAY_JOB_ID}_$task"
fi
exit $status
