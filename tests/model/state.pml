/* The state. Times are in ticks, and a set of nodes is a bit mask. */

#define BIT(n) (1 << (n))
#define IN(n, nodes) (((nodes) >> (n)) & 1)
#define ADD(n, nodes) nodes = nodes | BIT(n)
#define DROP(n, nodes) nodes = nodes & ~BIT(n)
#define SIZE(nodes) (IN(0, nodes) + IN(1, nodes) + IN(2, nodes) + IN(3, nodes))
#define THOSE(test) (test(0) | test(1) << 1 | test(2) << 2 | test(N - 1) << (N - 1))

/* The core of each node. */

#define FOLLOWER 0
#define CANDIDATE 1 /* A majority has voted for it, and the votes are on their way. */
#define LEADER 2    /* It may have been replaced without knowing. */
#define LAPSED 3
byte role[N];
byte term[N];
byte own[4] = { LONG, SHORT, SHORT, SHORT }; /* its lease plus its stop budget */
byte stored[N]; /* the tenure on its disk */
byte quiet[N];  /* the time since it last heard a leader, led or started */
byte wait[N];   /* the time until the tenures of its predecessors end */
byte rest[N];   /* the time until its own tenure ends, by the newest answered round */
byte amnesia;   /* the set of nodes that have lost their disks, and are not repaired yet */

/* The log: what the committed entries say, and at most one entry after them. */

byte voters = 7;
bool is_free = true; /* The last committed tenure is released, or its secret is out. */

#define NOTHING 0
#define CHANGE 1
#define ACQUIRED 2
#define PROVEN 3 /* an `acquired` whose secret is out already */
#define RELEASED 4
byte entry;
byte changing; /* the set of the one node that a CHANGE adds or removes */

/* These are sets of nodes that have won a term, and have not left it. */
byte newest;    /* It has won the last election. */
byte complete;  /* They have all committed entries. */
byte settled;   /* The last committed entry is of its term. */
byte has_entry; /* Their logs have `entry`. */

byte holders; /* the set of nodes that have all that the newest leader has yet to commit */

/* The one round whose messages may arrive at any time, and any number of times. */

typedef Round {
    byte of_term;
    byte tenure;      /* what it announces, or 0 if there is no such round */
    bool clear;
    bool has_entries; /* Who hears it joins `holders`. */
    byte rest;        /* what remains of the tenure that it would earn */
    byte sender;      /* a set, which is empty once the answers are of no use */
    byte heard        /* the set of nodes that have answered */
}
Round late;

/* The services of each node. */

#define WAITING 0   /* for its predecessors, or to become the leader */
#define READY 1     /* It has waited, and has no tenure, or a lapsed one. */
#define ACQUIRING 2
#define STARTING 3  /* Its `acquired` is committed. */
#define SERVING 4
#define STOPPED 5   /* A planned stop has begun. */
byte phase[N];
byte command[N]; /* the time until its command is fenced, or 0 if that is gone */
byte address[N]; /* the same for its virtual IP */
byte keeping;    /* the set of nodes whose address is kept after a lapse */
byte knows_last; /* the set whose guard has the secret of the last committed `acquired` */
byte knows_next; /* the same for `entry` */

/* These decide nothing, and stay 0 in an exhaustive search. */

byte served; /* the set of nodes that have run services */
#if REPLAY
byte name[4] = { 'a', 'b', 'c', 'd' };
#else
byte name[4] = { 0, 0, 0, 0 };
#endif

/* Temporaries, which are 0 between actions. */

byte set, peer, i, j, spare, owners, live_terms;
int key[N], spare_key;
