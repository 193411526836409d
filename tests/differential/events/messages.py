"""Scenes in which messages come early, late, from any source or from threads."""

from .exchanges import collective, irecv, isend, joined, messages
from .script import Script


def late_messages(s: Script) -> None:
    """Receives ask for tags and sources in another order than that of the sends."""
    s.take_world()
    tags = [s.tag() for _ in range(s.dice.pick(1, 2, 4))]
    streams = {(*s.dice.sample(s.ranks, 2), s.dice.choice(tags)): s.length() for _ in range(s.dice.pick(2, 4, 8))}
    posts = [stream for stream in streams for _ in range(s.dice.pick(1, 1, 2, 4))]
    first = s.dice.pick("sends", "sends", "receives")
    sends, receives, waits = s.empty(), s.empty(), s.empty()
    for sender, receiver, tag in s.shuffled(posts):
        n = s.number()
        sends[sender].append(f"w{n} = {isend(f'data({streams[sender, receiver, tag]}, {n})', receiver, tag)}")
        waits[sender].append([f"w{n}.wait()"])
    for sender, receiver, tag in s.shuffled(posts):
        n = s.number()
        receives[receiver].append(f"x{n} = torch.zeros({streams[sender, receiver, tag]})")
        if first == "sends" and s.dice.chance(0.6):
            receives[receiver] += [f"dist.recv(x{n}, {sender}, tag={tag})", s.note(f"x{n}")]
        else:
            receives[receiver].append(f"w{n} = {irecv(f'x{n}', sender, tag)}")
            waits[receiver].append([f"w{n}.wait()", s.note(f"x{n}")])
    s.add(sends if first == "sends" else receives)
    s.add(s.dice.pick(s.empty(), [["meet()"]] * s.size, collective(s)))
    s.add(receives if first == "sends" else sends)
    s.add([[line for wait in s.shuffled(own) for line in wait] for own in waits])


def order_of_arrival(s: Script) -> None:
    """A server receives from any source while several messages wait, and must take the oldest."""
    s.take_world()
    server, tag, n = s.dice.choice(s.ranks), s.tag(), s.dice.pick(1, 256, 4000)
    # With a fence the server has seen a later message of the sender. Otherwise each has only one message waiting.
    fenced, waiting = s.dice.chance(0.4), []
    s.on_all("works = []")
    for _ in range(s.dice.pick(4, 8, 16)):
        free = [rank for rank in s.others(server) if fenced or rank not in waiting]
        if free and (len(waiting) < 2 or s.dice.chance(0.6)):
            waiting.append(client := s.dice.choice(free))
            s.on(client, f"hear({server})", f"works.append({isend(f'data({n}, {s.number()})', server, tag)})")
            s.on(client, f"announce(works[-1], {server}, {tag}, fence={fenced})")
            s.on(server, f"tell({client})", f"await_arrival({client}, {tag}, fence={fenced})")
        else:
            waiting.pop(0)
            s.on(server, s.note(f"(dist.recv(x := torch.zeros({n}), tag={tag}), x)", "turn"))
    for _ in waiting:
        s.on(server, s.note(f"(dist.recv(x := torch.zeros({n}), tag={tag}), x)", "turn"))
    s.on_all("for work in works: work.wait()")


def posted_for_any_source(s: Script) -> None:
    """Receives from any source are filled in the order in which they were posted."""
    s.take_world()
    server, tag, n = s.dice.choice(s.ranks), s.tag(), s.length()
    turns = [(s.number(), s.dice.choice(s.others(server))) for _ in range(s.dice.pick(1, 3, 6))]
    s.on(server, *(f"w{k} = {irecv(f'x{k} := torch.zeros({n})', None, tag)}" for k, _ in turns))
    for k, client in turns:
        s.on(client, f"hear({server})", f"dist.send(data({n}, {k}), {server}, tag={tag})")
        s.on(server, f"tell({client})", f"w{k}.wait()", s.note(f"(w{k}._source_rank(), x{k})", "turn"))


def many_posted(s: Script) -> None:
    s.take_world()
    count, tags, base = s.dice.pick(50, 50, 400), s.dice.pick(1, 7, 1000), 1000 * s.tag()
    for rank, peer in zip(pair := s.dice.sample(s.ranks, 2), pair[::-1], strict=True):
        sends = f"[g.send([x], {peer}, {base} + i % {tags}) for i, x in enumerate(data({count}, rank).split(1))]"
        order = f"list(enumerate(got.split(1))){s.dice.pick('', '[::-1]')}"
        receives = f"[g.recv([x], {peer}, {base} + i % {tags}) for i, x in {order}]"
        s.on(rank, f"got = torch.zeros({count})", f"works = {' + '.join(s.shuffled([sends, receives]))}")
        s.on(rank, f"for work in works{s.dice.pick('', '[::-1]')}: work.wait()", s.note("got"))


def threads(s: Script) -> None:
    """Each thread has tags of its own, and one of them makes the collectives."""
    s.take_world()
    bodies = [joined(*(messages(s) for _ in range(s.dice.pick(1, 2, 4)))) for _ in range(s.dice.pick(1, 2, 3))]
    bodies.append(joined(*(collective(s) for _ in range(s.dice.pick(1, 2)))))
    for index, body in enumerate(bodies):
        s.define(f"thread{index}", body)
    for rank in s.ranks:
        own, *spawned = s.shuffled([f"thread{index}" for index in range(len(bodies))])
        s.on(rank, f"joins = [spawn(f) for f in [{', '.join(spawned)}]]", f"{own}()", "for join in joins: join()")


def far_ahead(s: Script) -> None:
    """A sender is 128 MiB ahead, which must not pile up in the receiver."""
    s.take_world()
    (sender, receiver), tag, last = s.dice.sample(s.ranks, 2), s.tag(), s.tag()
    n, form = s.dice.pick(1 << 16, 1 << 20, 1 << 22), s.dice.pick("blocking", "posted", "overtaken")
    each, word = f"for _ in range({(32 << 20) // n})", f"dist.send(torch.ones(1), {receiver}, tag={last})"
    s.on(receiver, f"word = {irecv('torch.zeros(1)', s.dice.pick(sender, None), last)}")
    s.on(sender, f"x = data({n}, {tag})", f"tell({receiver})")
    if form == "blocking":
        s.on(sender, f"{each}: dist.send(x, {receiver}, tag={tag})", word)
    else:
        sent = [word, "for work in works: work.wait()"]
        s.on(sender, f"works = [{isend('x', receiver, tag)} {each}]", *(sent if form == "overtaken" else sent[::-1]))
    s.on(receiver, f"hear({sender})", "word.wait()" if form == "overtaken" else "sleep(0.25)")
    s.on(receiver, f"x = torch.zeros({n})", f"{each}: dist.recv(x, {sender}, tag={tag})", s.note("x"))
    if form != "overtaken":
        s.on(receiver, "word.wait()")


def older_than_the_timeout(s: Script) -> None:
    """A message's timeout starts only when somebody waits for it, and that of the wait overrides the group's."""
    s.take_world()
    (early, late), tag, n = s.dice.sample(s.ranks, 2), s.tag(), s.length()
    first, second = s.shuffled([isend, irecv])
    s.on(early, f"x = data({n}, rank)", "g.set_timeout(SHORT)", f"work = {first('x', late, tag)}", "sleep(0.02)")
    wait, restore = [f"tell({late})", "work.wait(LONG)"], ["g.set_timeout(LONG)"]
    s.on(early, *s.dice.pick(restore + wait, wait + restore), s.note("x"))
    s.on(late, f"x = data({n}, rank)", f"hear({early})", f"sleep({s.dice.pick(0, 0.05)})")
    s.on(late, f"{second('x', early, tag)}.wait()", s.note("x"))


def timeout(s: Script) -> None:
    """A wait for a message that nothing matches ends with an error, and the group can be replaced."""
    s.take_group_to_destroy()
    (rank, peer), tag = s.dice.sample(s.ranks, 2), s.tag()
    what, call = s.dice.pick(("receive", irecv), ("receive", irecv), ("unmatched send", isend))
    s.on_all("meet()")
    s.on(rank, s.note(f"attempt(lambda: {call('torch.ones(4)', peer, tag)}.wait(SHORT))", what))
    s.on_all("meet()", s.destroy())
    s.restore_world()
