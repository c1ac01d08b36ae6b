"""The forms of values in Slurm's manual, as shell commands whose output depends on neither job IDs nor the date."""

from itertools import product

# JOB, OTHER and ARRAY are the IDs of held jobs.
FUNCTIONS = r"""
set -eo pipefail
held() { sbatch --parsable --hold --job-name=value --wrap=true "$@"; }
field() { job=$(held "${@:2}"); squeue -h -j "$job" -O "$1:100"; }
deadline() { SLURM_TIME_FORMAT=%s field Deadline --deadline="$1"; }
from_now() { now=$(date +%s); at=$(deadline "$1"); echo $(((at - now + 10) / 120 * 2)) minutes; }
from_midnight() { at=$(deadline "$1"); echo $((at - $(date -d 0:00 +%s))) seconds; }
in_40_days() { at=$(deadline "$(date -d '40 days' "+$1")"); echo $((at - $(date -d '40 days 0:00' +%s))) seconds; }
names() { sed -E "s/\b$JOB(\b|_)/JOB\1/g; s/\b$OTHER\b/OTHER/g; s/\b$ARRAY(\b|_)/ARRAY\1/g"; }
parents() { field Dependency --dependency="$1" | sed 's/(unfulfilled)//g; s/_\*//g' | names; }
indexes() { job=$(held --array="$1"); squeue -hr -j "$job" -o %K | sort -n; }
shopt -s inherit_errexit
"""

SIZES = ["100", "2048K", "2048k", "100M", "100m", "100MB", "1536M", "2G", "2g", "2GB", "2gb", "1T", "1t", "1X", "G"]
LIMITS = ["5", "05", "90", "5:00", "90:00", "1:02:00", "01:02:00", "100:00:00", "0:90:00", "1-2", "1-02", "0-36"]
LIMITS += ["1-2:03", "1-2:03:00", "10-00:00:00", "0:30", "1:00:01", "1:2:3:4", "soon"]
NO_LIMITS = ["0", "0:00", "00:00:00", "0-0", "0-00:00:00", "-1", "UNLIMITED", "unlimited", "INFINITE", "infinite"]
OFFSETS = ["600", "600seconds", "600second", "10minutes", "10minute", "2hours", "1hour", "2days", "1day", "2weeks"]
OFFSETS += ["1week", "2HOURS", " 2 hours", "2years", ""]
TIMES = ["16:30", "16:30:15", "9:30", "09:30", "3:30", "00:00", "4:30PM", "4:30 pm", "04:30:15 PM", "9:30AM"]
TIMES += ["12:30AM", "12:30PM", "midnight", "noon", "NOON", "fika", "teatime", "tomorrow", "24:00", "16:60", "16"]
TIMES += ["today 16:30", "tomorrow 9:30", "tomorrow-noon", "tomorrowT09:30", "noon tomorrow"]
DATES = ["%m%d", "%m%d%y", "%m/%d", "%m/%d/%y", "%-m/%-d/%y", "%m.%d", "%m.%d.%y", "%Y-%m-%d"]
DATE_SUFFIXES = ["", "-16:30", "-16:30:15", "T16:30", "T16:30:15", " 4:30PM"]
JOB_STATES = """BOOT_FAIL BF CANCELLED CA COMPLETED CD CONFIGURING CF COMPLETING CG DEADLINE DL FAILED F NODE_FAIL NF
OUT_OF_MEMORY OOM PENDING PD PREEMPTED PR RUNNING R RESV_DEL_HOLD RD REQUEUE_FED RF REQUEUE_HOLD RH REQUEUED RQ
RESIZING RS REVOKED RV SIGNALING SI SPECIAL_EXIT SE STAGE_OUT SO STOPPED ST SUSPENDED S TIMEOUT TO
pd pending all ALL R,PD R,S,CG,RS,SI,SO,ST PD,CF,RF,RH,RQ,SE UNKNOWN"""
NODE_STATES = """alloc allocated cloud comp completing down drain drained draining fail future futr idle IDLE maint mix
mixed no_respond npc perfctrs planned power_down powering_down powered_down powering_up reboot_issued reboot_requested
resv reserved unk unknown all idle,mix idle&drain asleep"""
DEPENDENCIES = [f"{kind}:$JOB" for kind in ["after", "afterany", "afterok", "afternotok", "afterburstbuffer", "before"]]
DEPENDENCIES += ["aftercorr:$ARRAY", "afterok:$ARRAY", "afterok:${ARRAY}_*", "after:$JOB+5", "afterok:$JOB:$OTHER"]
DEPENDENCIES += ["afterok:$JOB,afterany:$OTHER", "afterok:$JOB?afterany:$OTHER", "AFTEROK:$JOB", "$JOB", "$JOB,$OTHER"]
DEPENDENCIES += ["afterok:$JOB,$OTHER", "afterok:$JOB,", "afterok:$JOB:", "afterok:", "afterok", "", "0"]
ARRAYS = ["0", "7", "0-3", "1,3,5", "5,1", "0-9:3", "0-3%2", "0-9:3%2", "1-2,6-10:2", "[1-3]", "[1-3]%2"]
ARRAYS += ["1,1", "01-03", "3-1", "1-", "a"]
HOSTS = ["n1", "n1,n2", "n[1-3]", "n[1,3]", "n[08-11]", "n[1-2,5],m7", "r[1-2]n[1-2]", "n1 n2"]
JOB_LISTS = ["$JOB,$OTHER", "$JOB,$JOB", "$JOB,", "${ARRAY}_1", "${ARRAY}_1,${ARRAY}_3", "$ARRAY", "x"]
NODE_COUNTS = ["1", "2", "2-2", "02", "3-2", "x"]
GPUS = ["--gres=gpu", "--gres=gpu:2", "--gres=gpu:h100", "--gres=gpu:h100:2", "--gres=gres:gpu:2", "--gres=none"]
GPUS += ["--gres=NONE", "--gres=gpu:0", "--gpus=2", "--gpus=h100:2", "--gpus-per-node=h100:2", "--gres=gpu:h100:x"]
SIGNALS = ["USR1", "SIGUSR1", "usr1", "10", "USR1@30", "B:USR1@30", "R:USR1@30", "RB:10@30", "TERM@0", "NOSUCH"]
MAIL_TYPES = ["NONE", "ALL", "begin,end", "FAIL,REQUEUE", "INVALID_DEPEND", "STAGE_OUT", "TIME_LIMIT,TIME_LIMIT_90"]
MAIL_TYPES += ["TIME_LIMIT_80,TIME_LIMIT_50", "END,ARRAY_TASKS"]

# Each key is a row of the table of differences in docs/reference/slurm.md. Each case comes with the result on Ares.
DIFFERENCES = {
    "Sizes and time limits": [
        *(
            (f"field MinMemory {option}={size}", shown)
            for option in ["--mem", "--mem-per-cpu"]
            for size, shown in [("1536M", "1536M"), ("1T", "1024G"), ("1t", "1024G")]
        ),
        ("field TimeLimit --time=0:30", "0:30"),
        ("field TimeLimit --time=1:00:01", "1:00:01"),
    ],
    "`--dependency`": [
        ('parents "afterburstbuffer:$JOB"', "afterany:JOB"),
        ('parents "afterok:$JOB?afterany:$OTHER"', "refused"),
    ],
}


def generate() -> list[str]:
    return [
        *(f"field MinMemory {option}={size}" for option, size in product(["--mem", "--mem-per-cpu"], SIZES)),
        *(f"field TimeLimit --time={limit}" for limit in LIMITS + NO_LIMITS),
        *(f"from_now 'now+{offset}'" for offset in OFFSETS),
        *(f"from_midnight '{time}'" for time in TIMES),
        *(f"in_40_days '{date}{suffix}'" for date, suffix in product(DATES, DATE_SUFFIXES)),
        *(f"squeue -h -j $JOB -o %t --states={states}" for states in JOB_STATES.split()),
        *(f"sinfo -h -N -n n1 -o %N --states='{states}'" for states in NODE_STATES.split()),
        *(f'parents "{dependency}"' for dependency in DEPENDENCIES),
        *(f"indexes '{array}'" for array in ARRAYS),
        *(f"scontrol show hostnames '{hosts}'" for hosts in HOSTS),
        *(f"squeue -hr -o %i -j {jobs} | names | sort" for jobs in JOB_LISTS),
        *(f"field NumNodes --nodes={count}" for count in NODE_COUNTS),
        *(f"field State {option}" for option in GPUS),
        *(f"field State --time=10 --signal={signal}" for signal in SIGNALS),
        *(f"field State --mail-type={types}" for types in MAIL_TYPES),
    ]
