package recordlist

// Join calls f with each entry from a position on that all lists have, in their order, until f
// returns false or an error. There must be at least one list.
//
// It seeks in each list in turn, to the highest position so far (a leapfrog join). So the shortest
// list decides how long it takes.
func Join(seeker Seeker, lists []List, from string, f func(Entry) (bool, error)) error {
	for turn, agreeing := 0, 0; ; turn++ {
		found, err := seeker.From(lists[turn%len(lists)], from)
		if err != nil || found.Position == "" {
			return err
		}
		if found.Position != from {
			from, agreeing = found.Position, 0
		}
		if agreeing++; agreeing == len(lists) {
			if more, err := f(found); err != nil || !more {
				return err
			}
			from, agreeing = from+"\x00", 0
		}
	}
}
