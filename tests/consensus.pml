/* csrc/membership/consensus.cc for Spin: N ranks, of which up to DEATHS die at any step. `make model-check` runs it.

   It is written apart from tests/cpp/test_membership.cc, which explores the code itself, with cut lines, but cannot come
   to an end with five ranks. Sets of ranks are bits; a ballot is 8 * round + rank. A death loses any tail of what the
   rank has sent, so it may fall between two messages of one step.

   Messages that say nothing but losses are left out: each rank may find a death by itself at any moment, and messages
   of the dead may still come after that. */
mtype = { ask, promise, offer, accepts, refuse, decided, idle, asking, offering };

#define BIT(rank) (1 << (rank))
#define ALL (BIT(N) - 1)
#define LEFT (ALL & ~dead[me])
#define PROPOSES(rank) ((LEFT & (BIT(rank + 1) - 1)) == BIT(rank))
#define LIVES(rank) (!(died & BIT(rank)))
#define WAY(from, to) way[(from) * N + (to)]

chan way[N * N] = [2 + 2 * DEATHS] of { mtype, byte, byte, byte, byte }; /* kind, ballot, accepted, members, dead */
byte died, deaths;
byte dead[N], members[N], promised[N], accepted[N], accepted_members[N];
byte ballot[N], group[N], replies[N], found[N], proposal[N];
mtype phase[N] = idle;
hidden byte i, kind, about, before, those, lost;

inline send(to, what, b, a, m) {
  if
  :: LIVES(to) -> assert(len(WAY(me, to)) < 2 + 2 * DEATHS); WAY(me, to) ! what, b, a, m, dead[me]
  :: else
  fi
}

inline tell(ranks, what, b, m) {
  for (i : 0 .. N - 1) { if :: i != me && (ranks & BIT(i)) -> send(i, what, b, 0, m) :: else fi }
}

/* All that a rank needs no more once it has decided, or died: fewer states. */
inline forget() {
  promised[me] = 0; accepted[me] = 0; accepted_members[me] = 0;
  ballot[me] = 0; group[me] = 0; replies[me] = 0; found[me] = 0; proposal[me] = 0; phase[me] = idle
}

/* Agreement is uniform here: a decision counts also if who made it has died since. Nobody who lives is left out. */
inline decide(m) {
  members[me] = m;
  assert((members[me] | died) == ALL);
  for (i : 0 .. N - 1) { assert(members[i] == 0 || members[i] == members[me]) };
  if :: phase[me] != idle -> tell(LEFT, decided, 0, members[me]) :: else fi;
  forget()
}

inline proceed() {
  if
  :: phase[me] == asking && replies[me] == group[me] ->
#ifndef FORGETFUL /* a proposer who does not take up what was accepted: Spin must find that wrong */
     proposal[me] = (found[me] -> proposal[me] : group[me]);
#else
     proposal[me] = group[me];
#endif
     phase[me] = offering; replies[me] = BIT(me);
     accepted[me] = ballot[me]; accepted_members[me] = proposal[me];
     tell(group[me], offer, ballot[me], proposal[me])
  :: else
  fi;
  if :: phase[me] == offering && replies[me] == group[me] -> decide(proposal[me]) :: else fi
}

inline consider() {
  if
  :: !members[me] && PROPOSES(me) && !(phase[me] != idle && group[me] == LEFT && ballot[me] == promised[me]) ->
     group[me] = LEFT;
     promised[me] = (promised[me] / 8 + 1) * 8 + me; ballot[me] = promised[me];
     phase[me] = asking; replies[me] = BIT(me);
     found[me] = accepted[me]; proposal[me] = accepted_members[me];
     tell(group[me], ask, ballot[me], 0);
     proceed()
  :: else
  fi
}

inline learn(news) {
  if
  :: news & ~dead[me] ->
     dead[me] = dead[me] | news;
     if :: members[me] -> tell(LEFT, decided, 0, members[me]) :: else -> consider() fi
  :: else
  fi
}

inline hear() {
  if :: kind == decided && !members[me] -> decide(those) :: else fi;
  learn(lost);
  if /* the first that holds, as this is in a d_step */
  :: members[me] && (kind == ask || kind == offer) -> send(from, decided, 0, 0, members[me])
  :: members[me]
  :: (kind == ask || kind == offer) && (!PROPOSES(from) || about < promised[me]) -> send(from, refuse, promised[me], 0, 0)
  :: kind == ask -> promised[me] = about; send(from, promise, about, accepted[me], accepted_members[me])
  :: kind == offer -> promised[me] = about; accepted[me] = about; accepted_members[me] = those; send(from, accepts, about, 0, 0)
  :: about == ballot[me] && (kind == promise && phase[me] == asking || kind == accepts && phase[me] == offering) ->
     if :: before > found[me] -> found[me] = before; proposal[me] = those :: else fi;
     replies[me] = replies[me] | BIT(from);
     proceed()
  :: kind == refuse -> promised[me] = (about > promised[me] -> about : promised[me]); consider()
  :: else
  fi
}

inline drain(line) {
  do :: len(line) -> line ? _, _, _, _, _ :: else -> break od; skip
}

/* All that happens to rank `me` because of rank `from`. */
proctype pair(byte me, from) {
end:
  do
  :: d_step { len(WAY(from, me)) -> WAY(from, me) ? kind, about, before, those, lost; hear(); skip }
  :: d_step { LIVES(me) && !LIVES(from) && !(dead[me] & BIT(from)) -> learn(BIT(from)); skip }
  :: d_step { !LIVES(from) && len(WAY(from, me)) -> drain(WAY(from, me)) }
  :: d_step {
       me == from && LIVES(me) && deaths < DEATHS ->
       died = died | BIT(me); deaths++; dead[me] = 0; forget();
       for (i : 0 .. N - 1) { drain(WAY(i, me)) }; skip
     }
  od
}

init {
  byte me, each;
  d_step { consider(); skip };
  atomic { for (each : 0 .. N * N - 1) { run pair(each / N, each % N) } };
  deaths = DEATHS; /* at any moment: no more come */
  timeout;         /* nothing more happens: all that live have decided */
  for (each : 0 .. N - 1) { assert(!LIVES(each) || members[each]) }
}
