"""Short exchanges among all ranks of `g`, which scenes put into handlers and threads, or after a group's end.

They name ranks within the group, since torch forgets the global ranks of a destroyed one.
"""

from .script import Code, Script

_COLLECTIVES = {
    "all_reduce({x}, group=g": 5,
    "broadcast({x}, group=g, group_src={root}": 2,
    "all_gather(list({x}.view({size}, -1)), data({n}, rank), group=g": 1,
    "all_to_all_single({x}, data({n} * {size}, rank), group=g": 1,
    "barrier(g": 2,
}


def isend(tensor: str, peer: int, tag: int) -> str:
    return f"dist.isend({tensor}, group=g, group_dst={peer}, tag={tag})"


def irecv(tensor: str, peer: int | None, tag: int) -> str:
    return f"dist.irecv({tensor}, group=g, group_src={peer}, tag={tag})"


def _collective(s: Script, option: str) -> tuple[str, str, str]:
    number, n = s.number(), s.length()
    call = s.dice.weighted(_COLLECTIVES).format(x=f"x{number}", n=n, size=s.size, root=s.dice.choice(s.ranks))
    return f"x{number}", f"x{number} = data({n * s.size}, {number} + rank)", f"dist.{call}{option})"


def collective(s: Script) -> Code:
    x, setup, call = _collective(s, "")
    return [[setup, call, s.note(x)]] * s.size


def started_collective(s: Script) -> tuple[Code, Code]:
    """Returns the lines that start it, and those that end it."""
    x, setup, call = _collective(s, ", async_op=True")
    forms = {("", "{}.wait()"): 4, (".get_future()", "{}.wait()"): 2, (".boxed()", "dist.Work.unbox({}).wait()"): 1}
    kept, wait = s.dice.weighted(forms)
    return [[setup, f"w{x} = {call}{kept}"]] * s.size, [[wait.format(f"w{x}"), s.note(x)]] * s.size


def started_ring(s: Script) -> tuple[Code, Code]:
    tag, n, step = s.tag(), s.length(), s.dice.randrange(1, s.size)
    start, end = s.empty(), s.empty()
    for rank in s.ranks:
        send = f"s{tag} = {isend(f'data({n}, {tag + rank})', (rank + step) % s.size, tag)}"
        receive = f"r{tag} = {irecv(f'x{tag}', (rank - step) % s.size, tag)}"
        start[rank] = [f"x{tag} = torch.zeros({n})", *s.shuffled([send, receive])]
        end[rank] = [*s.shuffled([f"s{tag}.wait()", f"r{tag}.wait()"]), s.note(f"x{tag}")]
    return start, end


def started(s: Script) -> tuple[Code, Code]:
    return s.dice.pick(started_collective, started_ring)(s)


def joined(*codes: Code) -> Code:
    return [[line for lines in parts for line in lines] for parts in zip(*codes, strict=True)]


def ring(s: Script) -> Code:
    return joined(*started_ring(s))


def message(s: Script, sender: int, receiver: int) -> Code:
    tag, n, code = s.tag(), s.length(), s.empty()
    code[sender] = [f"dist.send(data({n}, {tag}), group=g, group_dst={receiver}, tag={tag})"]
    source = s.dice.pick(sender, sender, None)
    code[receiver] = [f"x{tag} = torch.zeros({n})", f"{irecv(f'x{tag}', source, tag)}.wait()", s.note(f"x{tag}")]
    return code


def messages(s: Script) -> Code:
    return ring(s) if s.dice.chance(0.4) else message(s, *s.dice.sample(s.ranks, 2))


def exchange(s: Script) -> Code:
    kind = s.dice.weighted({"blocking": 4, "started": 2, "messages": 4, "monitored": 0.5})
    if kind == "monitored":
        return [["g.monitored_barrier(LONG)"]] * s.size
    return collective(s) if kind == "blocking" else messages(s) if kind == "messages" else joined(*started(s))


def open_messages(s: Script) -> Code:
    """Nothing ever matches them. Some are kept, and the Work of others is dropped."""
    code = s.empty()
    for _ in range(s.dice.pick(1, 2, 5)):
        (rank, peer), tag = s.dice.sample(s.ranks, 2), s.tag()
        tensor = f"torch.empty({s.dice.weighted({1: 6, 20000: 3, 1 << 20: 1, 9 << 20: 0.5})})"
        call = s.dice.pick(isend(tensor, peer, tag), irecv(tensor, s.dice.pick(peer, None), tag))
        code[rank].append(s.dice.pick(f"open{tag} = ", f"open{tag} = ", "") + call)
    return code
