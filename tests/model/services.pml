/* The daemon's tenures and the guard. A lease may end at any moment of its tenure, which covers
   every division into lease, extension and stop budget. A service may last until the very end. */

#define RUNS_ANYTHING(n) (command[n] || address[n])
#define IN_TENURE(n) (phase[n] >= ACQUIRING && phase[n] <= SERVING)
#define MAY_PROPOSE (role[me] == LEADER && IN(me, settled) && entry == NOTHING)

/* Spin shows that a state is reachable by refuting that it is not. */
#define reach(goal, condition) assert(!(GOAL == goal && (condition)))

inline propose(kind) {
    entry = kind;
    has_entry = BIT(me);
    IF (IN(me, newest)) holders = BIT(me) END
}

inline run_services(n) {
    printf("%c may run its services for %d\n", name[n], rest[n]);
    command[n] = rest[n];
    address[n] = GUARD * rest[n];
    IF (GOAL && (served & ~BIT(n)))
        reach(successor_serves, !GUARD || wait[n] == 0);
        reach(successor_serves_among_four, SIZE(voters) == 4);
        reach(release_saves_the_wait, wait[n] > 0);
        reach(proof_saves_the_wait, wait[n] > 0)
    END;
    IF (GOAL) ADD(n, served) END
}

inline renew(ticks) {
    rest[me] = MAX(rest[me], ticks);
    reach(kept_address_is_renewed, IN(me, keeping) && rest[me] > address[me]);
    IF (phase[me] == SERVING) command[me] = rest[me] END;
    IF (phase[me] == SERVING || IN(me, keeping)) address[me] = MAX(address[me], rest[me]) END
}

/* The lease is over: the command stops, and the address is kept. */
inline end_tenure(n) {
    IF (phase[n] == SERVING)
        ADD(n, keeping);
        address[n] = address[n] + !RULE(keeping_fits_the_budget)
    END;
    IF (IN_TENURE(n)) phase[n] = READY END
}

#define MAY_TAKE_TURN (phase[me] == WAITING && rest[me] && IN(me, settled) \
    && (wait[me] == 0 || is_free))
inline take_turn() {
    printf("%c takes all earlier tenures for over\n", name[me]);
    phase[me] = READY
}

#define MAY_ACQUIRE (phase[me] == READY && rest[me] && MAY_PROPOSE \
    && !command[me] && (!address[me] || IN(me, keeping)))
inline acquire() {
    printf("%c proposes `acquired`\n", name[me]);
    phase[me] = ACQUIRING;
    DROP(me, knows_last);
    knows_next = BIT(me);
    propose(ACQUIRED)
}

#define MAY_START (phase[me] == STARTING || (phase[me] == ACQUIRING && !RULE(start_awaits_commit)))
inline start() {
    phase[me] = SERVING;
    DROP(me, keeping);
    run_services(me)
}

inline expire() {
    printf("%c's guard gets a renewal too late\n", name[me]);
    end_tenure(me)
}

inline command_ends() {
    printf("%c's command is gone\n", name[me]);
    command[me] = 0
}

inline address_ends() {
    printf("%c's address is gone\n", name[me]);
    address[me] = 0
}

/* A leader that stops while it is still waiting releases nothing, and just resigns. */
#define MAY_STOP (role[me] == LEADER && phase[me] != STOPPED \
    && (phase[me] != WAITING || !RULE(only_an_owner_releases)))
inline stand_down() {
    printf("%c ends its tenure for a planned stop\n", name[me]);
    phase[me] = STOPPED;
    DROP(me, keeping);
    DROP(me, knows_last);
    DROP(me, knows_next)
}

/* A goal turns off the shortcuts that it is not about. */
#define ALLOWS(goal) (!GOAL || GOAL == goal)

#define MAY_RELEASE (phase[me] == STOPPED && MAY_PROPOSE && ALLOWS(release_saves_the_wait) \
    && !(command[me] && RULE(release_awaits_command)) \
    && !(address[me] && RULE(release_awaits_address)))
inline release() {
    printf("%c proposes `released`\n", name[me]);
    propose(RELEASED)
}

/* The daemon of any node that has left its term may have ended. */
#define MAY_PROVE (role[me] == FOLLOWER && IN(me, knows_last | knows_next) \
    && ALLOWS(proof_saves_the_wait) \
    && !(command[me] && RULE(proof_awaits_command)) \
    && !(address[me] && RULE(proof_awaits_address)))
inline prove() {
    printf("%c's guard reveals its secret\n", name[me]);
    if
    :: IN(me, knows_last) -> is_free = true; DROP(me, knows_last)
    :: else -> entry = PROVEN; knows_next = 0
    fi
}

inline apply() {
    if
    :: entry == CHANGE -> voters = voters ^ changing
    :: entry == RELEASED -> is_free = true
    :: entry == ACQUIRED || entry == PROVEN ->
        is_free = (entry == PROVEN);
        knows_last = knows_next | (RULE(only_the_last_secret_counts) -> 0 : knows_last);
        IF (phase[me] == ACQUIRING) phase[me] = STARTING END
    fi
}
