package core

// DeclareAction adds an action of a service, and returns it. Only the given roles allow it, and
// only if they are for a resource of the scope. No role allows an action that nobody has declared.
//
// Service.Begin checks that the caller has such a role for some resource. Unless the scope is
// ScopeInstance, the service must then check that it is the right one.
//
// Call DeclareAction only while packages are initialized. It panics if the action exists, so that
// no service can change who may do the actions of another.
func DeclareAction(action Action, scope Scope, roles ...Role) Action {
	if _, exists := permissions[action]; exists || action == ActionIssueToken || action == ActionRevokeOwnToken {
		panic("core: the action " + string(action) + " is declared twice")
	}
	permissions[action] = permission{roles, scope}
	return action
}

// Answer is what a client receives with a declared error.
type Answer struct {
	Status int    // HTTP status
	Advice string // what the client can do; may be empty
}

var answers = map[Code]Answer{}

// DeclareError returns a new error of a service. Adapters answer it with this HTTP status and
// advice. Call it only while packages are initialized. It panics if the code was declared before.
func DeclareError(code Code, status int, advice string) *Error {
	if _, exists := answers[code]; exists {
		panic("core: the error " + string(code) + " is declared twice")
	}
	answers[code] = Answer{status, advice}
	return &Error{Code: code}
}

// AnswerTo returns the answer to an error from DeclareError, and whether there is such an error.
func AnswerTo(code Code) (Answer, bool) {
	answer, ok := answers[code]
	return answer, ok
}
