package testkit

import "testing"

func TestSeedsAreNewOnlyWhileExploring(t *testing.T) {
	t.Setenv("KVD_TEST_EXPLORE", "")
	t.Setenv("KVD_TEST_SEED", "")
	if Seed(t) != 1 || FirstSeed() != 1 {
		t.Error("a run has seeds of its own")
	}
	t.Setenv("KVD_TEST_EXPLORE", "1")
	if one, other := Seed(t), FirstSeed(); one == other {
		t.Errorf("seed %d twice while exploring", one)
	}
	t.Setenv("KVD_TEST_SEED", "7")
	if seed := Seed(t); seed != 7 {
		t.Errorf("seed %d, asked for 7", seed)
	}
}
