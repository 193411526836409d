"""Scenes in which groups are destroyed and made anew."""

from ..program import block
from .exchanges import collective, exchange, irecv, message, open_messages, started
from .script import Script


def remake(s: Script) -> None:
    s.take_group_to_destroy()
    s.add(exchange(s))
    s.on_all(s.destroy(), "del g")
    s.restore_world()
    s.take_world()
    s.add(exchange(s))


def use_after_destroy(s: Script) -> None:
    """The program still holds the group, in Python or only in C++."""
    s.take_group_to_destroy()
    boxed, before = s.dice.chance(0.25), s.dice.chance(0.5)
    s.on_all(*["g = g.boxed()"] * boxed, s.destroy().replace("(g)", "(dist.ProcessGroup.unbox(g))" if boxed else "(g)"))
    if before:
        s.restore_world()
    s.on_all(*["g = dist.ProcessGroup.unbox(g)"] * boxed)
    for _ in range(s.dice.pick(1, 2)):
        s.add(exchange(s))
    if not before:
        s.restore_world()


def wait_after_destroy(s: Script) -> None:
    """Only a Work may be left of the group."""
    s.take_group_to_destroy()
    start, end = started(s)
    s.add(start)
    for rank in s.ranks:
        s.on(rank, s.destroy(), *s.dice.pick([], ["del g"]))
    s.add(end)
    s.restore_world()


def model_after_destroy(s: Script) -> None:
    s.take_group_to_destroy()
    s.on_all("model = data_parallel(g)", s.note("train(model)"), s.destroy(), "del g")
    s.on_all(s.note(s.dice.pick("train(model)", "model.eval()(data(8, rank).view(2, 4))")))
    # DDP frees the group under the interpreter's lock, which Gloo's threads may still need to free a tensor.
    s.on_all("g = model.process_group", "del model")
    s.restore_world()


def destroy_with_open_messages(s: Script) -> None:
    """No rank waits for the messages, or for another rank to destroy the group."""
    s.take_group_to_destroy()
    s.add(open_messages(s))
    if s.dice.chance(0.5):
        s.add(exchange(s))
    s.on_all("meet()")
    s.in_turn(s.destroy(), *s.dice.pick([], ["del g"]))
    s.restore_world()


def destroy_under_a_listener(s: Script) -> None:
    """A thread waits for a message that is sent only after the group was destroyed."""
    s.take_group_to_destroy()
    sender, listener = s.dice.sample(s.ranks, 2)
    code = message(s, sender, listener)
    s.on(listener, *block("def listen()", code[listener]), "join = spawn(listen)", "sleep(0.001)")
    s.in_turn(s.destroy())
    s.on_all("meet()")
    s.on(sender, *code[sender])
    s.on(listener, "join()")
    s.restore_world()


def peer_lets_go(s: Script) -> None:
    """A receive fails once its source has destroyed and dropped the group."""
    s.make_group()
    leaver, waiter = s.dice.sample(s.ranks, 2)
    s.on(leaver, s.destroy(), "del g")
    s.on(waiter, s.note(f"attempt(lambda: {irecv('torch.zeros(1)', leaver, s.tag())}.wait())"))
    for rank in s.others(leaver):
        s.on(rank, s.destroy())


def subgroup(s: Script) -> None:
    """Some ranks make and destroy a group repeatedly, while a call of the default group is pending."""
    s.take_world()
    start, end = started(s)
    s.add(start)
    for _ in range(s.dice.pick(1, 2)):
        members = sorted(s.dice.sample(s.ranks, s.dice.randint(1, s.size)))
        s.on_all(f"part = dist.new_group({members}, timeout=LONG)")
        for rank in members:
            s.on(rank, f"dist.all_reduce(x := data({len(members)}, rank), group=part)", s.note("x"))
        s.on_all("dist.destroy_process_group(part)")
    s.add(end)


def lazy_connections(s: Script) -> None:
    """Gloo then connects on first use, which is safe only for collectives."""
    s.make_group(TORCH_GLOO_LAZY_INIT="1")
    s.add(collective(s))
    s.on_all("meet()", s.destroy())


def busy_store(s: Script) -> None:
    """A group needs no store once it exists, so a thread may block the store by waiting for a key."""
    rank, peer = s.dice.sample(s.ranks, 2)
    s.on_all("dist.destroy_process_group()", f"store = init('{s.dice.pick('minimal', 'complete')}')")
    s.take_world()
    s.on(rank, "join = spawn(lambda: store.wait(['stop']))", "sleep(0.002)")
    s.on_all("g.monitored_barrier(LONG)")
    s.add(exchange(s))
    s.on_all("meet()")
    s.on(peer, "store.set('stop', 'yes')")
    s.on(rank, "join()")
