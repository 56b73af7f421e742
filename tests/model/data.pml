/* Checks that a service with `data` never runs on two nodes, although it may save after its lease.

   tenure.pml shows that tenures exclude each other, so here one node at most has a tenure. Saving
   has no time limit. The one overlap that is allowed is with a holder that did not answer when
   its data was given up.

   The operator moves the data to `target` in several steps, between which anything can happen. */

#define RULE(rule) (REMOVED != rule)
#define reach(goal, condition) assert(!(GOAL == goal && (condition)))
#define NOBODY N
#define ALIVE(n) (service[n] != GONE)

mtype = { GONE, RUNS, SAVES, NO_MOVE, ASKED, COMPARED, FORBIDDEN };

mtype service[N] = GONE;
bool may_save[N] = true;  /* False from the leader's request until the node's next tenure. */
bool is_given_up[N];      /* It was the holder, and did not answer. */
byte tenure = NOBODY;
byte holder = 0;
bool is_stopped;          /* By `nefia service stop`. */

mtype move = NO_MOVE;
byte target;
bool accepts_loss;
bool was_silent;
bool is_basis_changed;    /* The service was started or stopped since the comparison. */
bool is_tenure_changed;   /* Since the leader's request. */

byte owners, i;

inline end_run(n) {
    if
    :: service[n] == RUNS && may_save[n] -> service[n] = SAVES
    :: service[n] == RUNS && !may_save[n] -> service[n] = GONE
    :: else
    fi
}

inline forget_move() {
    move = NO_MOVE; target = 0; accepts_loss = false; was_silent = false;
    is_basis_changed = false; is_tenure_changed = false
}

#define me _pid
#define ACTION(condition, action) :: d_step { condition -> action }

active [N] proctype node() {
    do
    :: atomic {
        if
        /* A tenure begins whether or not any node still saves. */
        ACTION(tenure == NOBODY,
            printf("%d begins a tenure\n", me);
            reach(tenure_begins_beside_saving, service[me] == SAVES);
            tenure = me; may_save[me] = true; is_tenure_changed = (move == FORBIDDEN))
        ACTION(tenure == me, printf("%d loses its lease\n", me); tenure = NOBODY; end_run(me))
        ACTION(tenure == me && !ALIVE(me) && !is_stopped
                && (holder == me || !RULE(only_the_holder_starts)),
            printf("%d starts the service\n", me);
            reach(successor_serves, me != 0);
            service[me] = RUNS; is_given_up[me] = false)
        ACTION(ALIVE(me), printf("%d's service is gone\n", me); service[me] = GONE)
        ACTION(tenure == me, printf("service stop or start\n");
            is_stopped = !is_stopped; is_basis_changed = (move != NO_MOVE))

        ACTION(move == NO_MOVE && holder != me,
            printf("data accept on %d\n", me); move = ASKED; target = me)
        ACTION(move == ASKED && me == target,
            printf("with --accept-loss\n"); move = COMPARED; accepts_loss = true)
        ACTION(move == ASKED && me == holder && is_stopped && service[me] != RUNS
                && !(service[me] == SAVES && RULE(a_comparison_awaits_the_saving)),
            printf("%d returns its digest\n", me); move = COMPARED)

        /* Only a loss makes the leader ask the holder, which then kills what still saves. */
        ACTION(move == COMPARED && me == holder,
            printf("the leader asks %d\n", me); move = FORBIDDEN;
            if
            :: accepts_loss ->
                may_save[me] = may_save[me] && !RULE(a_loss_forbids_saving);
                if
                :: service[me] == SAVES && RULE(a_loss_ends_the_saving) -> service[me] = GONE
                :: else
                fi
            :: else
            fi)
        ACTION(move == COMPARED && me == holder && accepts_loss,
            printf("%d does not answer\n", me); move = FORBIDDEN; was_silent = true)
        ACTION(move == FORBIDDEN && me == target && !is_basis_changed
                && !(is_tenure_changed && RULE(a_new_tenure_voids_the_request)),
            printf("%d becomes the holder\n", me);
            is_given_up[holder] = was_silent; holder = me; forget_move())
        ACTION(move != NO_MOVE && me == target, printf("the move fails\n"); forget_move())
        fi;
        d_step {
            owners = 0;
            for (i : 0 .. N - 1) { owners = owners + (ALIVE(i) && !is_given_up[i]) }
            assert(owners <= 1);
            owners = 0; i = 0
        }
    }
    od
}
