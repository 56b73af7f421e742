/* Checks that no two nodes ever run services at once. contributing/model.md maps each action to the code.

   Any enabled action may come next, or never. So loss, partitions, freezes and dead machines need
   no actions, and neither do the timeouts that only make a node act. No counter bounds a run: the
   states are finite because times count down and terms are renumbered.

   configurations.py defines these, and the names that RULE and `reach` take:

   N            the number of nodes, 3 or 4; the first three are the first voters
   LEADERS      the most nodes that take themselves for the winner of a term at once
   SHORT, LONG  the tenures in ticks; node 0 starts with the long one
   MEMBERSHIP   1 if voters join and leave
   RESTARTS     1 if nodes restart, and leaders lapse and resume
   RETUNING     1 if a restart may change the node's tenure
   LATE         1 if heartbeats, answers and votes may be late
   AMNESIA      1 if nodes lose their disks
   GUARD        1 for the steps of services.pml; with 0 a leader serves as soon as its wait is over
   REMOVED      the safety rule to leave out, or 0
   GOAL         the useful state to find, or 0
   REPLAY       1 while a trace is printed */

#define me _pid /* the node that acts */
#define RULE(rule) (REMOVED != rule)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define MINUS(a, b) ((a) > (b) -> (a) - (b) : 0)
#define EACH(n) for (n : 0 .. N - 1)
#define IF(condition) if :: else :: (condition) ->
#define END fi

#include "state.pml"
#include "services.pml"
#include "raft.pml"
#include "reduction.pml"

inline tick() {
    printf("a tick passes\n");
    late.rest = MINUS(late.rest, RULE(lease_counts_from_sending));
    EACH(i) {
        quiet[i] = quiet[i] + (role[i] != LEADER);
        wait[i] = MINUS(wait[i], role[i] != CANDIDATE);
        rest[i] = MINUS(rest[i], 1);
        command[i] = MINUS(command[i], 1);
        address[i] = MINUS(address[i], 1);
        IF (rest[i] == 0) end_tenure(i) END
    }
}

inline check() {
    EACH(i) {
        IF (!GUARD && wait[i] == 0 && rest[i] > command[i]) run_services(i) END
    }
    owners = 0;
    EACH(i) { owners = owners + RUNS_ANYTHING(i) }
    assert(owners <= 1)
}

#define ACTION(condition, action) :: d_step { condition -> action; skip }

/* Each of these blocks unless it can choose a value that passes `test`. */
#define CHOOSE_PEER(test) if \
    :: test(0) -> peer = 0 :: test(1) -> peer = 1 :: test(2) -> peer = 2 \
    :: N > 3 && test(N - 1) -> peer = 3 fi
#define CHOOSE_SET(test) if \
    OFFER(test, 0) OFFER(test, 1) OFFER(test, 2) OFFER(test, 3) \
    OFFER(test, 4) OFFER(test, 5) OFFER(test, 6) OFFER(test, 7) fi
/* A set always has this node. The bits of `others` stand for the remaining ones. */
#define OFFER(test, others) \
    :: others < (1 << (N - 1)) && test(WITH_ME(others)) -> set = WITH_ME(others)
#define WITH_ME(others) (((others >> me) << (me + 1)) | (1 << me) | (others & ((1 << me) - 1)))

active [N] proctype node() {
    do
    :: atomic {
        if
        ACTION(me == 0, tick())

        :: CHOOSE_SET(ELECTS) -> d_step { elect(false) }
        :: CHOOSE_SET(ELECTS_WITH_ENTRY) -> d_step { elect(true) }
        :: CHOOSE_SET(ANSWERS) -> d_step { prompt_round() }
        :: CHOOSE_PEER(ACCEPTS) -> d_step { heartbeat() }
        ACTION(MAY_COMMIT, commit())
        ACTION(role[me] != FOLLOWER, resign())
#if MEMBERSHIP
        :: CHOOSE_PEER(MAY_CHANGE) -> d_step { change() }
        ACTION(IS_OUTSIDE, wipe())
#endif
#if RESTARTS
        ACTION(true, restart(own[me]))
        ACTION(RETUNING, restart(SHORT + LONG - own[me]))
        ACTION(role[me] == LEADER && phase[me] != STOPPED, lapse())
        ACTION(role[me] == LAPSED, resume())
#endif
#if LATE
        ACTION(role[me] == CANDIDATE, win())
        ACTION(role[me] == LEADER, send_late())
        ACTION(ACCEPTS_LATE, hear_late())
        ACTION(HAS_LATE_ANSWERS, count_late())
#endif
#if AMNESIA
        ACTION(!amnesia, forget())
        :: CHOOSE_SET(REPAIRS) -> d_step { repair() }
#endif
#if GUARD
        ACTION(MAY_TAKE_TURN, take_turn())
        ACTION(MAY_ACQUIRE, acquire())
        ACTION(MAY_START, start())
        ACTION(IN_TENURE(me), expire())
        ACTION(command[me] && phase[me] != SERVING, command_ends())
        ACTION(address[me] && phase[me] != SERVING, address_ends())
        ACTION(MAY_STOP, stand_down())
        ACTION(MAY_RELEASE, release())
        ACTION(MAY_PROVE, prove())
#endif
        fi;
        d_step { check(); reduce() }
    }
    od
}
