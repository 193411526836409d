"""One client cannot spoil a run by the size of its update or the number of its samples."""

import numpy as np
import pytest
from support.federations import NAMES, Deployment, Waves, identities, simulated

from pycoll import federated
from pycoll.federated import Method, Secure, host

pytestmark = pytest.mark.filterwarnings("error::RuntimeWarning")


def clients(step=1.0, samples=1, dtype=np.float32):
    """Client 0 has these samples, and makes this step in round 0. All other steps and counts are 1."""

    class Outlier(Waves):
        def parameters(self):
            return np.zeros(4, dtype)

        def samples(self, client):
            return 1 if client else samples

        def train(self, client, parameters, round):
            return parameters + dtype(1 if client or round else step)

    return Outlier


@pytest.mark.parametrize(
    ("optimizer", "outlier"),
    [(federated.FedAvgM(10), clients(3e38)), (federated.FedAdam(), clients(1e200, dtype=np.float64))],
)
def test_a_step_that_overflows_leaves_no_trace(optimizer, outlier):
    reports, parameters = simulated(Method(optimizer=optimizer), 3, outlier)
    assert "would not be finite" in reports[0].void
    np.testing.assert_allclose(parameters, simulated(Method(optimizer=optimizer), 2, clients())[1], rtol=1e-6)


def test_momentum_that_overflows_voids_one_round():
    reports, parameters = simulated(Method(optimizer=federated.FedAvgM(4)), 4, clients(3e38))
    assert [bool(report.void) for report in reports] == [False, True, False, False] and np.isfinite(parameters).all()


@pytest.mark.parametrize("secure", [None, Secure()], ids=["plain", "secure"])
@pytest.mark.parametrize(("step", "dtype"), [(9, np.float32), (3e38, np.float32), (1e300, np.float64)])
def test_norms_and_samples_are_bounded(secure, step, dtype):
    parameters = simulated(Method(secure=secure, max_norm=6, max_samples=4), 1, clients(step, 10**9, dtype))[1]
    np.testing.assert_allclose(parameters, (4 * 3 + 4 * 1) / 8, rtol=1e-6)


def test_a_secure_sum_is_bounded_if_clients_ignore_the_bounds(monkeypatch):
    for name in "bounded_update", "bounded_samples":
        monkeypatch.setattr(host, name, lambda method, given: given)
    method = Method(secure=Secure(), max_norm=6, max_samples=4)
    assert simulated(method, 1, clients(step=500))[0][0].norm == pytest.approx(6)
    assert "the weight 104 in all" in simulated(method, 1, clients(samples=100))[0][0].void


@pytest.mark.parametrize("bits", [32, 64])
@pytest.mark.parametrize("samples", [1000, 10**10])
def test_a_secure_sum_takes_many_samples(bits, samples):
    got, want = (simulated(Method(secure=secure), 2, clients(3, samples))[1] for secure in (Secure(bits=bits), None))
    np.testing.assert_allclose(got, want, rtol=1e-6)


@pytest.mark.parametrize(("outlier", "why"), [(clients(2000), "beyond the range"), (clients(1, 2**62), "too many")])
def test_what_no_secure_sum_can_hold_costs_one_update(outlier, why):
    (report,), parameters = simulated(Method(secure=Secure()), 1, outlier)
    assert report.refused == [0] and why in report.missing[0] and (parameters == 1).all()


def test_a_deployment_widens_its_sums_too(tmp_path):
    method, heavy = Method(secure=Secure()), clients(3, 10**7)
    with Deployment(identities(tmp_path), tmp_path, method, 2, heavy) as site:
        site.serve()
        site.join(*NAMES)
        assert site.finish(*NAMES).parameters.tobytes() == simulated(method, 2, heavy)[1].tobytes()
