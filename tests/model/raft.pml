/* Elections, rounds and the log. It is taken from Raft that a winner has a new term and all
   committed entries. Any voter may win at any time, as after a transfer or a leader's crash. */

#define IS_MAJORITY(nodes, all) (2 * SIZE((nodes) & (all)) > SIZE(all))
#define VOTERS_OF(leader) ((leader) & has_entry -> voters ^ changing : voters)
#define IS_MY_MAJORITY(nodes) IS_MAJORITY((nodes) & ~amnesia, VOTERS_OF(BIT(me)))

#define COVERING MAX(own[me], wait[me])
#define ANNOUNCED (RULE(wait_is_announced) && RULE(wait_is_passed_on) -> COVERING : own[me])
#define IS_CLEAR (wait[me] == 0)

/* This and `hear` are macros, because Spin cannot pass a conditional expression to an inline. */
#define store_tenure(n, ticks, is_clear) stored[n] = ((is_clear) -> (ticks) : MAX(stored[n], ticks))

inline step_down(n) {
    role[n] = FOLLOWER;
    phase[n] = WAITING;
    wait[n] = 0;
    rest[n] = 0;
    DROP(n, newest);
    DROP(n, complete);
    DROP(n, settled);
    DROP(n, has_entry);
    DROP(n, keeping);
    DROP(n, late.sender)
}

inline resign() {
    printf("%c leaves its term\n", name[me]);
    step_down(me)
}

/* Elections. The winner may have the uncommitted entry or not, and counts by its own log. */

#define HAS_WON(n) (role[n] != FOLLOWER)
#define WINS(nodes, all) (IN(me, voters | (all)) && !((nodes) & ~((all) | BIT(me))) \
    && !((nodes) & amnesia && RULE(amnesia_bars_votes)) && IS_MAJORITY(nodes, all) \
    && SIZE(THOSE(HAS_WON) & ~(nodes)) < LEADERS)
#define ELECTS(nodes) (role[me] == FOLLOWER && WINS(nodes, voters))
#define ELECTS_WITH_ENTRY(nodes) (role[me] == FOLLOWER && entry && WINS(nodes, voters ^ changing))
#define STATED(n) MINUS(stored[n], quiet[n])
#define NEW_TERM (N + 2) /* above all that `renumber_terms` leaves */

inline win() {
    printf("%c leads, and has to wait for %d\n", name[me], wait[me]);
    role[me] = LEADER;
    quiet[me] = 0;
    IF (RULE(wait_is_stored) && RULE(wait_is_passed_on)) store_tenure(me, COVERING, false) END
}

inline elect(with_entry) {
    store_tenure(me, own[me], false);
    EACH(i) {
        IF (IN(i, set))
            printf("%c votes for %c, and states %d\n", name[i], name[me], STATED(i));
            step_down(i);
            term[i] = NEW_TERM;
            IF (i == me || RULE(votes_state_the_rest)) spare = MAX(spare, STATED(i)) END
        END
    }
    role[me] = CANDIDATE;
    wait[me] = spare;
    newest = BIT(me);
    holders = BIT(me);
    late.has_entries = false;
    ADD(me, complete);
    IF (with_entry) ADD(me, has_entry) END;
    DROP(me, knows_last);
    DROP(me, knows_next);
    IF (!LATE) win() END;
    skip
}

/* Rounds. They also reach nodes that do not vote, as they reach learners. */

#define hear(n, sent_term, ticks, is_clear, with_entries) \
    printf("%c hears of a tenure of %d, clear=%d\n", name[n], ticks, is_clear); \
    step_down(n); \
    term[n] = MAX(term[n], sent_term); \
    quiet[n] = 0; \
    store_tenure(n, ticks, is_clear); \
    IF (with_entries) ADD(n, holders) END

inline begin_round() {
    printf("%c begins a round\n", name[me]);
    IF (wait[me] == 0) store_tenure(me, own[me], true) END
}

/* One follower hears an AppendEntries, and its answer earns no lease. */
#define ACCEPTS(n) (role[me] == LEADER && n != me && term[n] <= term[me])
inline heartbeat() {
    begin_round();
    hear(peer, term[me], ANNOUNCED, IS_CLEAR, IN(me, newest));
    skip
}

/* A majority answers within the tick. These are datagrams, which have no `clear` and no entries;
   with `heartbeat` in the same tick they amount to AppendEntries. The voters of a leader that lacks
   a committed entry are not in the state, but a majority of them has left its term. */
#define IS_AHEAD(n) (term[n] > term[me])
#define ANSWERS(nodes) (role[me] == LEADER && IN(me, complete) && !((nodes) & THOSE(IS_AHEAD)) \
    && IS_MY_MAJORITY(nodes))
inline prompt_round() {
    begin_round();
    EACH(i) {
        IF (IN(i, set) && i != me) hear(i, term[me], ANNOUNCED, false, false) END
    }
    renew(own[me]);
    skip
}

inline send_late() {
    begin_round();
    printf("its messages are delayed\n");
    late.of_term = term[me];
    late.tenure = ANNOUNCED;
    late.clear = IS_CLEAR;
    late.has_entries = IN(me, newest);
    late.rest = own[me];
    late.sender = BIT(me);
    late.heard = BIT(me)
}

#define ACCEPTS_LATE (late.tenure && (term[me] <= late.of_term || !RULE(old_terms_are_refused)) \
    && (role[me] == FOLLOWER || term[me] < late.of_term))
inline hear_late() {
    printf("a delayed message arrives\n");
    hear(me, late.of_term, late.tenure, late.clear, late.has_entries);
    IF (!IN(me, amnesia)) ADD(me, late.heard) END
}

#if LATE && MEMBERSHIP
#error "A replaced leader would count late answers by voters that the state no longer has."
#endif
#define HAS_LATE_ANSWERS (role[me] == LEADER && IN(me, late.sender) \
    && IS_MAJORITY(late.heard, voters))
inline count_late() {
    printf("%c gets the answers to the delayed round\n", name[me]);
    renew(late.rest)
}

/* The log. A leader's first commit also decides the fate of its predecessor's entry. */

#define MAY_COMMIT (role[me] == LEADER && IN(me, newest) && IS_MY_MAJORITY(holders))
inline commit() {
    printf("%c commits its log\n", name[me]);
    IF (IN(me, has_entry)) apply() END;
    entry = NOTHING;
    changing = 0;
    has_entry = 0;
    knows_next = 0;
    holders = 0;
    complete = BIT(me);
    settled = BIT(me);
    IF (!IN(me, voters)) resign() END
}

#define MAY_CHANGE(n) (MAY_PROPOSE && voters != BIT(n))
inline change() {
    printf("%c proposes voter=%d for %c\n", name[me], !IN(peer, voters), name[peer]);
    changing = BIT(peer);
    propose(CHANGE);
    skip
}

/* Lapses. A resumption needs no majority here, since the answers that it takes may be old. */

inline lapse() {
    printf("%c's lease lapses\n", name[me]);
    role[me] = LAPSED;
    rest[me] = 0;
    end_tenure(me);
    IF (!RULE(lapse_is_no_turn)) phase[me] = READY END
}

inline resume() {
    IF (!RULE(resumption_keeps_the_wait)) wait[me] = 0 END;
    win()
}

/* Restarts and lost disks. The services outlive the daemon until they are fenced. */

inline restart(ticks) {
    step_down(me);
    own[me] = ticks;
    printf("%c restarts with a tenure of %d\n", name[me], own[me]);
    quiet[me] = (RULE(start_counts_as_contact) -> 0 : LONG);
    IF (!RULE(tenure_is_durable)) stored[me] = own[me] END
}

#define IS_OUTSIDE (!IN(me, voters | changing))
inline wipe() {
    printf("%c starts with an empty disk\n", name[me]);
    step_down(me);
    term[me] = 0;
    stored[me] = 0;
    quiet[me] = 0;
    DROP(me, holders)
}

inline forget() {
    wipe();
    ADD(me, amnesia)
}

/* A new entry reaches the node with amnesia and a majority without it. */
#define REPAIRS(nodes) ((nodes) & amnesia && wait[me] == 0 && IN(me, settled) && ANSWERS(nodes))
inline repair() {
    prompt_round();
    printf("%c declares the repair complete\n", name[me]);
    reach(amnesia_is_repaired, true);
    amnesia = 0
}
