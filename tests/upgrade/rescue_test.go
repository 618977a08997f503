package upgrade_test

// writeKeysBeforeRestore makes two keys that writeSnapshot then restores. Their next versions skip
// a gap: the release makes that of "gapped", and the test that of "unrotated".
func writeKeysBeforeRestore(s *site) {
	for _, name := range []string{"gapped", "unrotated"} {
		s.post(transit+"keys/"+name, object{})
	}
}

// rotateAfterRestore rotates a restored key, and returns a ciphertext of its new version.
func (s *site) rotateAfterRestore(name string) string {
	s.t.Helper()
	s.post(transit+"keys/"+name+"/rotate", object{})
	answer := s.post(transit+"encrypt/"+name, object{"plaintext": encode(message)})
	s.equal("the version after the gap", s.field(answer, "data", "key_version"), 10001)
	return s.field(answer, "data", "ciphertext")
}

func rotateAcrossTheGap(s *site) { s.rotateAfterRestore("unrotated") }

func writeVersionAfterGap(s *site) {
	s.record(call{Request: "POST " + transit + "decrypt/gapped", Body: object{"ciphertext": s.rotateAfterRestore("gapped")}})
	s.recordGet(transit + "keys/gapped")
}

func writeRescue(s *site) { s.saveBackup(s.Path("rescue.tumbler"), "--rescue") }

func restoreRescue(s *site) {
	s.restore(s.Path("rescue.tumbler"))
	s.repeatCalls("root keys")
	s.repeatCalls("version after a gap")
}

// rescueStoppedNodes rescues the disks as the release has left them.
func (s *site) rescueStoppedNodes() {
	for _, node := range []string{"node-1", "node-2"} {
		s.run("cluster backup save", s.Path(node+".tumbler"), "--config", s.Path(node+"/node.yaml"))
	}
}

func (s *site) restoreStoppedNodes() {
	s.restore(s.Path("node-2.tumbler"), "--keys-from", s.Path("node-1.tumbler"))
	s.repeatCalls("root keys")
	s.repeatCalls("signing keys")
	useToken(s)
}
