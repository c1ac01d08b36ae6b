"""Explores the handover of one job between its home cluster and other clusters (partners): every order of events, to the last one.

A message that was ever sent stays deliverable, at any time and any number of times: so loss, delay, repetition and reordering are all in it,
and so is a cut, in which nothing is delivered for a while. What only a leader remembers is not in a state at all: both leaders may crash
or change between any two steps. What a state says of a cluster is what its Raft group has committed. What really runs on machines stands apart
(`live`): a restore from a backup brings the one back and not the other.

  scenario federation-model [-v] [NAME...]     the scenarios (or these), then planted bugs, each of which must be found; exit code 0: as it must be

`Bounded` is apart: a loan that ends by time when the two can't hear each other, in whole ticks of one clock. That clocks run at different rates
is not in it (the margins of leases are for that), nor more than one job, nor more numbers and attempts than stated.
"""
import sys
import time
from collections import namedtuple

# Numbers come from home's one counter. A loan is (generation, number), a token (generation, number, attempt under the loan; 0 at home).
# phase: ('P',) waits; ('L', token) runs here; ('A', partner, loan) is away; ('E', token) ended, with the one result.
# seen: the newest number that a restored home's copy knew. ask: partners that have not yet told a restored home what they hold.
# span: attempts that a restored cluster does not know of may still live.
Home = namedtuple("Home", "gen phase last seen ask span")
# heard: home's highest generation. guests: {loan: (state, attempts)}, where a state is one of
# W waits, R runs, V waits and must not start, Q runs and must not start again (both: the count of attempts was lost in a restore),
# E ended with the job's result, F the same and settled, B it will never run here (again).
Partner = namedtuple("Partner", "gen heard guests span dead")
State = namedtuple("State", "home partners live done top net copy copies words")

SCENARIOS = {
    "cuts, crashes, lost messages": dict(partners=2, numbers=4, attempts=3),
    "partner restored": dict(partners=1, numbers=3, attempts=2, partner_restores=1),
    "partner restored twice": dict(partners=1, numbers=2, attempts=2, partner_restores=2),
    "home restored": dict(partners=1, numbers=3, attempts=2, home_restores=1),
    "home restored twice": dict(partners=1, numbers=2, attempts=1, home_restores=2),
    "home restored, two partners": dict(partners=2, numbers=2, attempts=2, home_restores=1),
    "home restored, knows one of two": dict(partners=2, numbers=2, attempts=1, home_restores=1, late=True),
    "both restored": dict(partners=1, numbers=2, attempts=1, home_restores=1, partner_restores=1),
    "partner dead for ever": dict(partners=2, numbers=4, attempts=2, deaths=1),
    "partner dead, home restored": dict(partners=2, numbers=2, attempts=1, deaths=1, home_restores=1),
    "a person is wrong": dict(partners=2, numbers=3, attempts=2, wrong_words=1),
}
BUGS = {
    "unknown_is_back": ("a recall of an unknown loan is answered, not recorded", "cuts, crashes, lost messages"),
    "start_while_away": ("home starts a job whose loan is not over", "cuts, crashes, lost messages"),
    "forgotten_early": ("a partner forgets a result that home has not recorded", "cuts, crashes, lost messages"),
    "tokens_of_the_partner": ("a guest's tokens come from the partner's own counter", "cuts, crashes, lost messages"),
    "offer_to_any_life": ("a restored partner takes what was offered to its old life", "partner restored"),
    "no_span": ("a restored partner answers before its unknown attempts are dead", "partner restored"),
    "tokens_go_on": ("a restored partner goes on with a loan's lost count", "partner restored"),
    "home_asks_nobody": ("a restored home starts jobs before its partners have told", "home restored"),
    "partners_not_named": ("a restored home hears of no partner that its copy lacks", "home restored, knows one of two"),
    "any_loan_adopted": ("a restored home takes up whatever loan it hears of, also an older one", "both restored"),
    "cancelled_at_once": ("a restored home ends a cancelled job before its partners have told", "home restored"),
    "old_home_heard": ("a partner listens to the old life of a restored home", "home restored"),
    "answers_to_any_life": ("a restored home believes what its old life was told", "partner dead, home restored"),
    "any_loan_may_end_it": ("home takes the result of a loan that is over", "a person is wrong"),
}


class Breach(Exception):
    pass


class Model:
    def __init__(self, partners, numbers, attempts, home_restores=0, partner_restores=0, deaths=0, wrong_words=0, late=False,
                 bug=None):
        self.partners, self.numbers, self.attempts, self.bug = partners, numbers, attempts, bug
        self.home_restores, self.partner_restores, self.deaths, self.wrong_words = home_restores, partner_restores, deaths, wrong_words
        # The copy of home does not know partner 1: it hears of it from partner 0.
        self.late = late

    def start(self):
        home = Home(0, ("P",), 0, (0, 0), frozenset(), False)
        # A copy: None = not taken yet; "no" = none can be restored (any more).
        return State(home, (Partner(0, 0, frozenset(), False, False),) * self.partners, frozenset(), frozenset(), (0, 0, 0), frozenset(),
                     None if self.home_restores else "no", (None if self.partner_restores else "no",) * self.partners, 0)

    # ------------------------------------------------------------------------------------------------------- the promises

    def begin(self, s, where, token):
        """A process starts. After a person's wrong word only the fence holds: see `end`."""
        if not s.words:
            if s.live:
                raise Breach(f"one_attempt_alive: {token} starts at {where} beside {sorted(map(str, s.live))}")
            if s.home.phase[0] == "E":
                raise Breach(f"nothing_after_result: {token} starts at {where}, and {s.home.phase[1]} was the result")
            if token <= s.top:
                raise Breach(f"token_grows: {token} starts at {where} after {s.top}")
            away = sorted(token for token in s.done if token[2])
            if away and not any(partner.gen or partner.dead for partner in s.partners):
                raise Breach(f"success_is_kept: {token} starts at {where}, and {away[0]} had succeeded")
        return s._replace(live=s.live | {(where, token)}, top=max(s.top, token))

    def end(self, s, token):
        """Home commits the one result: of the highest token that any attempt ever had, also where a person was wrong."""
        if token != s.top:
            raise Breach(f"result_by_last_token: {token} is recorded, {s.top} was given")
        return s._replace(home=s.home._replace(phase=("E", token)))

    # ------------------------------------------------------------------------------------------- what may happen: (name, state, fault)

    def steps(self, s):
        yield from self.home_steps(s)
        for at in range(self.partners):
            if not s.partners[at].dead:
                yield from self.partner_steps(s, at)
        yield from self.faults(s)

    @staticmethod
    def stop(s, where, token, good=False):
        return s._replace(live=s.live - {(where, token)}, done=s.done | {token} if good else s.done)

    def home_steps(self, s):
        home, phase = s.home, s.home.phase
        free = phase[0] == "P" and not home.span and (not home.ask or self.bug == "home_asks_nobody")
        if (free or phase[0] == "A" and self.bug == "start_while_away") and home.last < self.numbers:
            number = home.last + 1
            token = (home.gen, number, 0)
            yield "home starts it", self.begin(s._replace(home=home._replace(phase=("L", token), last=number)), "home", token), False
            for at, partner in enumerate(s.partners):
                if not partner.dead:
                    # Home may want it back at any time; the offer names the partner's generation as home knows it when it lends.
                    loan = (home.gen, number)
                    net = s.net | {("offer", at, loan, home.gen, partner.gen), ("recall", at, loan, home.gen)}
                    yield f"home lends it to {at}", s._replace(home=home._replace(phase=("A", at, loan), last=number), net=net), False
        if phase[0] == "L":
            token, waits = phase[1], s._replace(home=home._replace(phase=("P",)))
            if ("home", token) in s.live:
                yield "it succeeds at home", self.end(self.stop(s, "home", token, True), token), False
                yield "it fails at home", self.stop(waits, "home", token), True
            else:  # A restored home: its agent still has the exit, or not.
                if token in s.done:
                    yield "an agent tells home of its success", self.end(s, token), False
                yield "an agent tells home that it is gone", waits._replace(done=s.done - {token}), False
        if home.span:
            live = frozenset(one for one in s.live if one[0] != "home" or one[1] == phase[-1])
            yield "home's unknown attempts are dead", s._replace(home=home._replace(span=False), live=live), False
        if phase[0] == "P" and (free or self.bug == "cancelled_at_once"):
            yield "it is cancelled at home", self.end(s, s.top), True
        for message in s.net:
            kind, at, loan = message[:3]
            # An answer counts only in the life of home that asked.
            current = phase == ("A", at, loan) and (message[3] == home.gen or self.bug == "answers_to_any_life")
            if kind == "back" and current:
                yield f"home hears that {loan} is back", s._replace(home=home._replace(phase=("P",))), False
                if not home.ask and not home.span or self.bug == "cancelled_at_once":
                    yield f"home hears that {loan} is back, and had cancelled it", self.end(s, s.top), True
            elif kind == "ended" and (current or phase[0] != "E" and self.bug == "any_loan_may_end_it"):
                yield f"home records the result of {loan}", self.end(s, message[4]), False
            elif kind == "holds" and at in home.ask and loan == home.gen:
                yield f"home hears what {at} holds", self.adopt(s, at, message[3]), False
        for at, partner in enumerate(s.partners):
            for loan, (state, _) in partner.guests:
                told = ("over", at, loan, home.gen)
                if state in "WVRQE" and phase != ("A", at, loan) and at not in home.ask and told not in s.net and not partner.dead:
                    yield f"home tells {at} that {loan} is over", s._replace(net=s.net | {told}), False

    def adopt(self, s, at, guests):
        """A restored home goes on with the newest loan that it finds, if its copy had not seen that one's end."""
        told = {1} if self.late and at == 0 and self.bug != "partners_not_named" else set()
        home = s.home._replace(ask=s.home.ask - {at} | told)
        net = s.net
        for loan in sorted(guests):
            known = home.phase[2] if home.phase[0] == "A" else home.phase[1][:2] if home.phase[0] == "L" else home.seen
            if home.phase[0] != "E" and (loan > known or self.bug == "any_loan_adopted"):
                home, net = home._replace(phase=("A", at, loan)), net | {("recall", at, loan, home.gen)}
        return s._replace(home=home, net=net)

    def token(self, loan, count, partner):
        return (partner.gen, count, 9) if self.bug == "tokens_of_the_partner" else (*loan, count)

    def partner_steps(self, s, at):
        partner, guests = s.partners[at], dict(s.partners[at].guests)
        quiet = partner.span and self.bug != "no_span"

        def put(state, loan, to, heard=0):
            """The partner commits the guest's next state; what it then says follows from that."""
            mine = partner._replace(guests=frozenset({**guests, loan: to}.items()), heard=max(heard, partner.heard))
            return state._replace(partners=(*state.partners[:at], mine, *state.partners[at + 1:]), net=state.net | said(loan, to, mine.heard))

        def said(loan, state, to_life):
            if state[0] == "B":
                return {("back", at, loan, to_life)}
            return {("ended", at, loan, to_life, self.token(loan, state[1], partner))} if state[0] in "EF" else set()

        for loan, (state, count) in partner.guests:
            token = self.token(loan, count, partner)
            if state == "W" and count < self.attempts and not quiet:
                yield f"{at} starts {loan}", self.begin(put(s, loan, ("R", count + 1)), at, self.token(loan, count + 1, partner)), False
            if state in "WV" and not quiet:
                yield f"{at} gives {loan} back", put(s, loan, ("B", 0)), False
            if state in "RQ":
                waits = ("W" if state == "R" else "V", count)
                if (at, token) in s.live:
                    yield f"{loan} succeeds at {at}", put(self.stop(s, at, token, True), loan, ("E", count)), False
                    yield f"{loan} fails at {at}", put(self.stop(s, at, token), loan, waits), True
                else:
                    if token in s.done:
                        yield f"an agent tells {at} of {loan}'s success", put(s, loan, ("E", count)), False
                    yield f"an agent tells {at} that {loan} is gone", put(s._replace(done=s.done - {token}), loan, waits), False
            if state == "E" and self.bug == "forgotten_early":
                yield f"{at} forgets {loan}", put(s, loan, ("B", 0)), False
        if partner.span:
            known = {self.token(loan, count, partner) for loan, (state, count) in partner.guests if state in "RQ"}
            live = frozenset(one for one in s.live if one[0] != at or one[1] in known)
            partners = (*s.partners[:at], partner._replace(span=False), *s.partners[at + 1:])
            yield f"{at}'s unknown attempts are dead", s._replace(live=live, partners=partners), False
        for message in s.net:
            if message[1] != at or message[0] not in ("offer", "recall", "over", "what"):
                continue
            kind, _, loan, of_home = message[:4]
            if of_home < partner.heard and self.bug != "old_home_heard":
                continue
            state, count = guests.get(loan, ("", 0))
            running = (at, self.token(loan, count, partner)) in s.live
            if kind == "offer" and not state and (message[4] == partner.gen or self.bug == "offer_to_any_life"):
                yield f"{at} takes {loan}", put(s, loan, ("W", 0), of_home), False
                yield f"{at} declines {loan}", put(s, loan, ("B", 0), of_home), False
            elif kind == "what" and not quiet:
                held = frozenset(loan for loan, (state, _) in partner.guests if state != "B")
                partners = (*s.partners[:at], partner._replace(heard=of_home), *s.partners[at + 1:])
                yield f"{at} tells home what it holds", s._replace(partners=partners, net=s.net | {("holds", at, of_home, held)}), False
            elif kind == "recall" and not state and self.bug == "unknown_is_back":
                yield f"{at} says that {loan} is back", s._replace(net=s.net | {("back", at, loan, of_home)}), False
            elif kind in ("recall", "over") and not quiet and (state in ("", "W", "V") or state in "RQ" and running):
                after = self.stop(s, at, self.token(loan, count, partner)) if running else s
                yield f"{at} ends {loan}: {kind}", put(after, loan, ("B", 0), of_home), False
            elif kind == "over" and state == "E":
                yield f"{at} files {loan}", put(s, loan, ("F", count), of_home), False
            elif kind == "recall" and not quiet and state in tuple("BEF"):  # A restored home asks again: ends are kept as long as history.
                yield f"{at} tells of {loan} again", put(s, loan, (state, count), of_home), False

    def faults(self, s):
        home = s.home
        if s.copy is None:
            yield "a copy of home is made", s._replace(copy=(home, self.home_restores)), True
        elif s.copy != "no":
            gen, (old, left) = home.gen + 1, s.copy
            net = s.net | {("what", at, "", gen) for at in range(self.partners)}
            net |= {("recall", old.phase[1], old.phase[2], gen)} if old.phase[0] == "A" else set()
            known = frozenset([0] if self.late else range(self.partners))
            again = Home(gen, old.phase, 0, (old.gen, old.last), known, True)
            yield "home is restored", s._replace(home=again, copy=(old, left - 1) if left > 1 else "no", net=net), True
        for at, partner in enumerate(s.partners):
            if not partner.dead:
                if s.copies[at] is None:
                    copy = (partner, self.partner_restores)
                    yield f"a copy of {at} is made", s._replace(copies=(*s.copies[:at], copy, *s.copies[at + 1:])), True
                elif s.copies[at] != "no":
                    (old, left), void = s.copies[at], {} if self.bug == "tokens_go_on" else {"W": "V", "R": "Q"}
                    copy = (old, left - 1) if left > 1 else "no"
                    guests = frozenset((loan, (void.get(state, state), count)) for loan, (state, count) in old.guests)
                    partners = (*s.partners[:at], Partner(partner.gen + 1, old.heard, guests, True, False), *s.partners[at + 1:])
                    yield f"{at} is restored", s._replace(partners=partners, copies=(*s.copies[:at], copy, *s.copies[at + 1:])), True
                if sum(one.dead for one in s.partners) < self.deaths:
                    partners = (*s.partners[:at], Partner(partner.gen, 0, frozenset(), False, True), *s.partners[at + 1:])
                    yield f"{at} is gone for ever", s._replace(partners=partners, live=frozenset(one for one in s.live if one[0] != at)), True
            wrong = not partner.dead and s.words < self.wrong_words
            if (partner.dead or wrong) and (home.phase[:2] == ("A", at) or at in home.ask):
                phase = ("P",) if home.phase[:2] == ("A", at) else home.phase
                after = s._replace(home=home._replace(phase=phase, ask=home.ask - {at}), words=s.words + wrong)
                yield f"a person says that {at} is gone", after, wrong

    def can_end(self, s):
        """Numbers end here, not in truth: a job that waits at home and has used them up counts as one that can end."""
        home = s.home
        return home.phase[0] == "E" or home.phase[0] == "P" and home.last >= self.numbers and not home.ask and not home.span

    def tidy(self, s):
        """Without the messages that can change nothing any more, whatever comes: fewer states to tell apart."""
        home, keep = s.home, []
        settled = s.copy == "no" and not home.ask
        for message in s.net:
            kind, at, loan = message[:3]
            partner = s.partners[at]
            if kind in ("back", "ended"):
                idle = (settled and home.phase != ("A", at, loan) or message[3] < home.gen and self.bug != "answers_to_any_life") \
                    and self.bug != "any_loan_may_end_it"
            elif kind == "holds":
                idle = settled or message[2] == home.gen and at not in home.ask and s.copy == "no"
            elif partner.dead:
                idle = True
            elif s.copies[at] != "no":
                idle = False
            else:
                state = dict(partner.guests).get(loan, ("", 0))[0]
                # A recall of what will never run here has an answer left to give only while home waits for it.
                heard = ("back", at, loan, message[3]) in s.net or message[3] < home.gen or settled and home.phase != ("A", at, loan)
                idle = message[3] < partner.heard and self.bug != "old_home_heard" or kind == "offer" and state != "" \
                    or kind == "what" and settled or kind == "over" and state in tuple("BF") or kind == "recall" and state == "B" and heard
            if not idle:
                keep.append(message)
        return s._replace(net=frozenset(keep)) if len(keep) < len(s.net) else s


# now: true time. away: the loan is not over. heard: when home's leader received the newest question that it answered, or took office.
# until: when the guest's process is dead by its machine's own clock. right: until when the partner's leader may let guests run; term: of that leader.
Ticks = namedtuple("Ticks", "now away heard until right term net")


class Bounded:
    """The partner's leader asks home again and again. A guest may live for BOUND after a question was sent that home answered."""
    BOUND, LEASE, END = 4, 2, 10

    def __init__(self, bug=None):
        self.bug = bug

    def start(self):
        return Ticks(0, True, 0, 0, 0, 1, frozenset())

    def tidy(self, s):
        """Without questions and answers that give no right any more."""
        if self.bug == "right_by_answer":
            return s
        return s._replace(net=frozenset(one for one in s.net if one[2] == s.term and one[1] + self.BOUND >= s.now + self.LEASE))

    def can_end(self, s):
        return not s.away or s.now == self.END

    def steps(self, s):
        if s.now < self.END:
            yield "time passes", s._replace(now=s.now + 1), False
        yield "the partner's leader asks", s._replace(net=s.net | {("ask", s.now, s.term)}), False
        if s.term < 3:
            right = s.now + self.BOUND if self.bug == "right_by_office" else 0
            yield "the partner has another leader", s._replace(term=s.term + 1, right=right), True
        if s.away:
            yield "home has another leader", s._replace(heard=s.now), True
        # Machines know of no loans: they get the usual lease, as long as it ends within the right.
        if s.now + self.LEASE <= s.right:
            if not s.away:
                raise Breach(f"one_attempt_alive: a guest may run until {s.now + self.LEASE}, and its loan is over")
            yield "a guest's lease is extended", s._replace(until=s.now + self.LEASE), False
        for kind, sent, term in s.net:
            if kind == "ask" and (s.away or self.bug == "deposed_answers"):
                heard = s.heard if self.bug == "deposed_answers" else s.now
                yield "home answers", s._replace(heard=heard, net=s.net | {("yes", sent, term)}), False
            if kind == "yes" and term == s.term:
                since = s.now if self.bug == "right_by_answer" else sent
                yield "the partner's leader hears the answer", s._replace(right=max(s.right, since + self.BOUND)), False
        if s.away and s.now >= s.heard + self.BOUND:
            if s.until > s.now:
                raise Breach(f"one_attempt_alive: home takes the job back at {s.now}, its guest lives until {s.until}")
            yield "home takes it back by time", s._replace(away=False), False


TIMED = {
    "right_by_office": "a new leader of the partner gives its guests the whole time, as it does with machines",
    "right_by_answer": "the partner counts from the answer, not from its question",
    "deposed_answers": "home answers without a check that its leader still leads",
}


# ---------------------------------------------------------------------------------------------------------------- exploring

def explore(model, seconds):
    """All states, breadth first; then whether from each of them the job can come to its end with no further fault."""
    ids, states, came, back, ways = {}, [], [], [], 0
    deadline = time.monotonic() + seconds

    def add(state, before, name):
        state = model.tidy(state)
        at = ids.setdefault(state, len(states))
        if at == len(states):
            states.append(state)
            came.append((before, name))
            back.append([])
        return at

    def way(at):
        names = []
        while at is not None:
            at, name = came[at]
            names.append(name)
        return names[-2::-1]

    add(model.start(), None, "")
    at = 0
    while at < len(states):
        if time.monotonic() > deadline:
            return len(states), ways, f"NOT EXHAUSTED in {seconds} s, no breach so far", []
        try:
            for name, after, fault in model.steps(states[at]):
                ways += 1
                to = add(after, at, name)
                if not fault:
                    back[to].append(at)
        except Breach as breach:
            return len(states), ways, str(breach), way(at)
        at += 1
    ends = [at for at, state in enumerate(states) if model.can_end(state)]
    free = set(ends)
    while ends:
        fresh = [before for before in back[ends.pop()] if before not in free]
        free.update(fresh)
        ends.extend(fresh)
    stuck = next((at for at in range(len(states)) if at not in free), None)
    if stuck is not None:
        return len(states), ways, f"can_end: no way to an end from {states[stuck]}", way(stuck)
    return len(states), ways, "", []


def main():
    loud, names = "-v" in sys.argv, [word for word in sys.argv[1:] if word != "-v"]
    runs = [(name, "", lambda options=options: Model(**options)) for name, options in SCENARIOS.items()]
    runs.append(("a loan with a time bound", "", Bounded))
    runs += [(bug, what, lambda bug=bug, name=name: Model(**SCENARIOS[name], bug=bug)) for bug, (what, name) in BUGS.items()]
    runs += [(bug, what, lambda bug=bug: Bounded(bug)) for bug, what in TIMED.items()]
    wrong = 0
    for name, planted, model in runs:
        if names and name not in names:
            continue
        began = time.monotonic()
        states, ways, breach, way = explore(model(), 100)
        found = bool(breach) and "EXHAUSTED" not in breach
        wrong += bool(breach) != bool(planted) or bool(planted) != found
        took = f"{states:>9,} states {ways:>10,} steps {time.monotonic() - began:5.1f} s"
        verdict = breach[:160] or "holds"
        print(f"{name:32} {took}  {'planted, ' + ('found: ' if found else 'NOT FOUND: ') if planted else ''}{verdict}", flush=True)
        if loud and (planted or breach):
            print(f"    {planted}:\n    " + "\n    ".join(way))
    sys.exit(1 if wrong else 0)
