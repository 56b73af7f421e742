/* Maps states that have the same futures to one state. Nothing here stands for code. */

inline clear_unused() {
    EACH(i) {
        /* A vote states 0 from here on, even after a campaign has stored the node's own tenure. */
        IF (quiet[i] > MAX(stored[i], own[i])) quiet[i] = MAX(stored[i], own[i]) END;
        IF (!address[i]) DROP(i, keeping) END
    }
    IF (!(newest & (has_entry | ~settled))) holders = 0; late.has_entries = false END;
    /* Only voters count, and one majority is as good as another. */
    spare = VOTERS_OF(newest);
    holders = (IS_MAJORITY(holders & ~amnesia, spare) -> spare : holders & spare);
    IF (holders == spare) late.has_entries = false END;
    IF (IS_MAJORITY(late.heard, voters)) late.heard = voters END;
    IF (SHORT == LONG) late.clear = false END; /* There is no longer tenure to forget. */
    IF (!late.sender || !late.rest) late.sender = 0; late.rest = 0; late.heard = 0 END
}

/* All that matters of a term is whether it is above that of a leader or a message. So it becomes
   the number of such terms below it. */
#define PASSED(number) (live_terms & (BIT(number) - 1))
#define RANK(number) (SIZE(PASSED(number)) + SIZE(PASSED(number) >> 4))
inline renumber_terms() {
    live_terms = (late.tenure > 0) << late.of_term;
    EACH(i) { live_terms = live_terms | (HAS_WON(i) << term[i]) }
    EACH(i) { term[i] = RANK(term[i]) }
    late.of_term = RANK(late.of_term)
}

/* No action depends on a node's position, so any order is sound. The key only decides how many
   states coincide. Every array and set of state.pml has to be swapped. */
#define SWAP(array) spare = array[j]; array[j] = array[j + 1]; array[j + 1] = spare
#define SWAP_IN(nodes) nodes = nodes ^ ((IN(j, nodes) ^ IN(j + 1, nodes)) * (3 << j))
inline sort_nodes() {
    EACH(i) {
        key[i] = own[i] << 27 | role[i] << 25 | term[i] << 22 | stored[i] << 19 | quiet[i] << 16 |
            command[i] << 13 | address[i] << 10 | IN(i, voters) << 6 | IN(i, changing) << 5 |
            IN(i, holders) << 4 | IN(i, late.heard) << 3 | IN(i, amnesia) << 2 |
            IN(i, knows_last) << 1 | IN(i, knows_next)
    }
    for (i : 2 .. N) {
        for (j : 0 .. N - i) {
            IF (key[j] < key[j + 1])
                spare_key = key[j]; key[j] = key[j + 1]; key[j + 1] = spare_key;
                SWAP(role); SWAP(term); SWAP(own); SWAP(stored); SWAP(quiet); SWAP(wait);
                SWAP(rest); SWAP(phase); SWAP(command); SWAP(address); SWAP(name);
                SWAP_IN(amnesia); SWAP_IN(voters); SWAP_IN(changing); SWAP_IN(newest);
                SWAP_IN(complete); SWAP_IN(settled); SWAP_IN(has_entry); SWAP_IN(holders);
                SWAP_IN(late.sender); SWAP_IN(late.heard); SWAP_IN(keeping);
                SWAP_IN(knows_last); SWAP_IN(knows_next); SWAP_IN(served)
            END
        }
    }
}

inline reduce() {
    clear_unused();
    renumber_terms();
    sort_nodes();
    EACH(i) { key[i] = 0 }
    set = 0; peer = 0; i = 0; j = 0; spare = 0; spare_key = 0; owners = 0; live_terms = 0
}
